"""Bugs planted in what surrounds the cores: ranks, the Lighthouse's client and host, and donors."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import pytest
import schedules
from simulator.content import State
from simulator.doubles import sentinel
from simulator.doubles.donors import Server
from simulator.lighthouse_host import Disk
from simulator.trainer import Trainer

from lighthouse.client import LighthouseClient
from lighthouse.common import wire
from lighthouse.common.messages import Head
from lighthouse.server.job import Job
from lighthouse.server.storage import StorageError
from mutations.registry import mutation
from torchft_plus.core.communicators.base import Communicator
from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.protocol.rank_core import RankCore
from torchft_plus.core.manager.protocol.replica import Sync
from torchft_plus.core.manager.protocol.voting import Voting
from torchft_plus.core.manager.training.step_loop import StepLoop
from torchft_plus.core.reduce.recorded import RecordedOperations
from torchft_plus.core.reduce.recorded_work import RecordedWork
from torchft_plus.core.semi_sync.schedule import Schedule
from torchft_plus.core.state.joiner import donor_choice


@mutation("M1: a gradient counts only at the head it was computed at", "network")
def saved_gradient_of_another_head(m: pytest.MonkeyPatch) -> None:
    original, kept = Trainer._compute, {}

    def compute(self: Trainer, caught_up: bool) -> None:
        original(self, caught_up)
        self._gradients.own = kept.setdefault((self, self._gradients.own.batches), self._gradients.own)

    m.setattr(Trainer, "_compute", compute)


@mutation("F19: of two Lighthouses the older one stops", "lighthouse")
def two_lighthouses(m: pytest.MonkeyPatch) -> None:
    m.setattr(
        Disk,
        "store",
        lambda self, job, _, record, store=Disk.store: store(self, job, self.epoch(job), record),
    )
    m.setattr(Job, "check_owner", lambda self: None)


@mutation("F19: a Lighthouse looks whether it was replaced", "lighthouse")
def lighthouse_never_looks_at_its_store(m: pytest.MonkeyPatch) -> None:
    m.setattr(Job, "check_owner", lambda self: None)


@mutation("F37: everybody keeps the positions of all")
def own_positions_only(m: pytest.MonkeyPatch) -> None:
    original = Trainer._apply

    def apply(self: Trainer, outcome, result) -> None:
        own = {
            name: at for name, at in outcome.positions.items() if name == self.view.group.process.replica_id
        }
        original(self, replace(outcome, positions=own), result)

    m.setattr(Trainer, "_apply", apply)


@mutation("F35: the last holder stays (shell)", "members")
def leaver_goes_at_once(m: pytest.MonkeyPatch) -> None:
    m.setattr(StepLoop, "try_to_leave", lambda self, timeout_ms: True)


@mutation("an abstention binds the whole group", "members")
def abstention_of_one_rank_only(m: pytest.MonkeyPatch) -> None:
    original = RankCore.posted

    def posted(self: RankCore, report):
        (frame,) = original(self, report)
        frame.posted.abstains = False
        return [frame]

    m.setattr(RankCore, "posted", posted)


@mutation("F36: which fragment is next is a function of the head", "windows")
def fragment_by_a_local_counter(m: pytest.MonkeyPatch) -> None:
    turns: dict[int, int] = {}

    def fragment(self: Schedule, committed_syncs: int) -> int:
        turns[id(self)] = turns.get(id(self), -1) + 1
        return turns[id(self)] % self.fragments

    m.setattr(Schedule, "fragment", fragment)


@mutation("A window ends on all ranks of a group after the same inner step", "windows")
def each_rank_ends_its_window_by_itself(m: pytest.MonkeyPatch) -> None:
    m.setattr(StepLoop, "poll", lambda self, poll, timeout_ms: int(1000 * self._now_s()) % 4 == 0)


@mutation("M8: a heartbeat is answered after what the core has to say", "outage")
def answered_before_the_revocation(m: pytest.MonkeyPatch) -> None:
    m.setattr(Job, "answer", lambda self, session: session.put(wire.encode_down(wire.HeartbeatAnswer())))


@mutation("L1: a Lighthouse whose store fails tells nothing", "store")
def goes_on_without_its_store(m: pytest.MonkeyPatch) -> None:
    original = Job._store

    def store(self: Job, effect) -> None:
        with contextlib.suppress(StorageError):
            original(self, effect)

    m.setattr(Job, "_store", store)


@mutation("M8: heard until the answered heartbeat was sent, not until its answer was read", "outage")
def heard_when_the_answer_is_read(m: pytest.MonkeyPatch) -> None:
    heard = property(lambda self: self.last_heard, lambda self, value: None)
    m.setattr(LighthouseClient, "last_answered", heard, raising=False)


@mutation("M6: a fetch of another head is no state")
def donors_may_differ_by_a_step(m: pytest.MonkeyPatch) -> None:
    original = Server.acquire

    def acquire(self: Server, head: Head):
        answer = original(self, head)
        return answer if isinstance(answer, State) else self.snapshots.setdefault(head, self.read())

    m.setattr(Server, "acquire", acquire)


@mutation("P1: what was shown and then replaced stays said, also if the script looks again", "shown")
def replaced_is_forgotten(m: pytest.MonkeyPatch) -> None:
    def replaces_shown(self: RecordedWork) -> bool:
        return self._shown and self._written_from is not self._staging

    m.setattr(RecordedWork, "replaces_shown", replaces_shown)


@mutation("P1: a wait that ends too early has shown the input", "shown")
def early_wait_shows_nothing(m: pytest.MonkeyPatch) -> None:
    original = RecordedWork.try_wait

    def try_wait(self: RecordedWork, late: bool = False) -> bool | None:
        found = original(self)
        return False if found is None and late else found

    m.setattr(RecordedWork, "try_wait", try_wait)


@mutation("P1: all reductions of a step are of one quorum, and in one order", "shown")
def repeated_from_the_first_unfinished(m: pytest.MonkeyPatch) -> None:
    def post_all(self: RecordedOperations, communicator: Communicator) -> list[RecordedWork]:
        finished = next((i for i, w in enumerate(self._works) if not w.has_ended_well()), len(self._works))
        self._communicator, self._retry, self._released = communicator, False, finished
        return self._post_rest(communicator)

    m.setattr(RecordedOperations, "_post_all", post_all)


@mutation("P1: an abstention takes back what others were shown", "shown")
def shown_in_spite_of_an_abstention(m: pytest.MonkeyPatch) -> None:
    again, begin = Voting._retry, RecordedOperations.begin

    def begin_once(self: RecordedOperations, communicator: Communicator | None, weight: float) -> None:
        if self.is_empty():
            begin(self, communicator, weight)

    m.setattr(
        Voting,
        "_retry",
        lambda self, keep_recorded, inspect=None: again(self, True, inspect),
    )
    m.setattr(RecordedOperations, "begin", begin_once)


@mutation(
    "P6: a training thread that is held up within a step gives its state to a joiner",
    schedule=schedules.a_script_waits_for_the_joiner_that_needs_its_state,
)
def who_is_held_up_serves_nobody(m: pytest.MonkeyPatch) -> None:
    m.setattr(Server, "is_asked_for", lambda self, head: False)


@mutation("P11: stripes come from the largest set of equal donors", "flips")
def donors_of_the_minority(m: pytest.MonkeyPatch) -> None:
    def smallest_set(digests, donors):
        said = [digests[donor] for donor in donors if donor in digests]
        return min(said, key=said.count, default=None)

    m.setattr(donor_choice, "largest_set", smallest_set)


@mutation("P11: who is behind is not compared", "flips")
def digest_of_a_joiner_is_compared(m: pytest.MonkeyPatch) -> None:
    begin, send = StepLoop.begin, Voting._send_block

    def send_block(self: Voting, now_ms: int) -> None:
        sync, self._replica.sync = self._replica.sync, Sync.IN_SYNC
        send(self, now_ms)
        self._replica.sync = sync

    def begins(self: StepLoop, weight: float) -> None:
        begin(self, weight)
        self._sentinel.step_begins(self.core.head, self.core.digest_slices)

    m.setattr(Voting, "_send_block", send_block)
    m.setattr(StepLoop, "begin", begins)


@mutation("P11: which slice is digested is a function of the head", "flips")
def slice_by_a_local_counter(m: pytest.MonkeyPatch) -> None:
    m.setattr(sentinel, "slice_of", lambda step, slices: 0)


@mutation(
    "M8: the core learns when the Lighthouse last answered",
    schedule=schedules.the_lighthouse_is_unreachable_for_longer_than_the_outage_limit,
)
def outage_is_not_timed(m: pytest.MonkeyPatch) -> None:
    m.setattr(LeaderControlThread, "_advance_clock", lambda self: int(1000 * self._system.now_s()))


@mutation(
    "F111: a joiner takes part in step 1", schedule=schedules.groups_without_a_seed_start_an_elastic_batch
)
def first_step_leaves_out_the_joiners(m: pytest.MonkeyPatch) -> None:
    m.setattr(LeaderControlThread, "_owes_part_of_first_step", lambda self, report: False)
