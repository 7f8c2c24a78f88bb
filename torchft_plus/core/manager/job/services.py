"""The one interface between a front end and the Manager, beside its public methods. ``job_of(manager)`` returns it.

A front end *adds* its parts to the job. A part that is a ``StepObserver`` is then called at fixed points of each step, and
any part can be found again by its class. The core's own optional parts, such as ``Stepper`` and ``Exits``, are found in the
same way. None of this is public, so it may change in any release.
"""

from __future__ import annotations

import contextlib
import math
import sys
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, Protocol, TypeVar, runtime_checkable

from lighthouse.common.reservations import Code, Reservation
from lighthouse.core.board import BoardAnswer
from lighthouse.core.shared_work import Work
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.loggers import get_logger
from torchft_plus.core.manager.job.checkpoints import Checkpoints, Request, RunningSave
from torchft_plus.core.manager.job.group.exchange import GroupExchange
from torchft_plus.core.manager.job.member import JobMember, Overridable
from torchft_plus.core.manager.job.notes import Notes
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.peers.meetings import Meetings
from torchft_plus.core.manager.job.peers.prelude import PRELUDE
from torchft_plus.core.manager.job.peers.shared_work import Parts
from torchft_plus.core.manager.job.resuming import loading
from torchft_plus.core.manager.job.resuming.ledger import Ledger, StartingGroup
from torchft_plus.core.manager.job.run_record import RankRecord, offered_in
from torchft_plus.core.manager.job.saves.automatic import AutomaticSaves
from torchft_plus.core.manager.job.saves.saved_files import SavedFiles
from torchft_plus.core.manager.job.status import RankStatus
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.manager.training.shard_step import StepCalls
from torchft_plus.core.manager.training.step_data import StepData

logger = get_logger("core.manager.job.services", former="manager.job.services")

T = TypeVar("T")
R = TypeVar("R", float, str)
_BID = "bid for the writer's role"


class JobServices:
    """The writer's role, saves, loads, barriers and the end of the job, for one rank.

    Args:
        status: the rank's progress.
        runtime: its runtime.
        manager: its Manager.
    """

    def __init__(
        self,
        status: RankStatus,
        runtime: Runtime,
        manager: Overridable,
    ) -> None:
        self.status = status
        self.state = runtime.state
        self.data = StepData(runtime.events)
        self.calls = StepCalls(runtime.loop, runtime.touch)
        self.readers = runtime.readers
        self.record = RankRecord(self.data, runtime.readers, runtime.state)
        self.norms = runtime.loop.norms
        self.recorded = runtime.recorded
        self.current_communicator = runtime.communicators.current
        self.forgo_own_state = runtime.rely_on_peers
        self.phase_listeners = runtime.phase_listeners
        self.observers: list[StepObserver] = []
        """In the order of their calls."""
        self._parts: dict[type, Any] = {}
        self._runtime = runtime
        self._manager = manager
        member = self._member = JobMember(status, runtime, manager)
        self.role = member.role
        self.held_values = member.held_values
        self.group = member.group
        self.listeners = member.listeners
        self.exchange = member.exchange
        self.from_leader = member.from_leader
        self.emit = member.emit
        self.warn = member.warn
        self.busy = member.busy
        self.progress = member.progress
        self.weights = member.weights
        self.weights_probe = member.weights_probe
        self.watch_weights = member.watch_weights
        self.notes = Notes()
        self._meetings = Meetings(runtime.settings, runtime.timeouts, self.role, self.emit, self.busy)
        PRELUDE.hand_over(self._meetings)
        self.saved_files = SavedFiles(member, self.notes)
        self.saved_files.restore()
        self.ledger = Ledger(
            StartingGroup(
                runtime.settings.replica_id,
                self.from_leader,
                self.warn,
                self.saved_files.restore,
                self.peers_hold_state,
                self.rely_on_peers,
                self._note_unusable,
            )
        )
        self.checkpoints = Checkpoints(member, self._meetings, self.saved_files)
        self.script_writes_output = True
        """False if all output goes through ``saving``, so that nothing depends on how the writer's process ends."""
        self.starting_groups = 0
        """How many groups the run starts with, or 0 if that is unknown. The first step waits for them (rule R3)."""
        self.prints_verdict = False
        """Without a launcher, the writer prints the verdict when its process ends."""
        self.finished = False
        """``finish`` was called: the group attends the board until its process exits."""
        self.is_cut_off: Callable[[], bool] = lambda: False
        """Returns whether ``verify`` wants no further step. Loops then end, so that the script reaches its final save."""
        self.automatic_saves: AutomaticSaves | None = None
        self.lost_on_return: list[str] = []
        """Describes the state that is known not to reach a returning group."""
        self.expected_positions: Mapping[str, int] = {}
        """The data positions of an autosave that is loaded only when the first step begins."""
        self._part_s: dict[str, float | None] = {}
        """How long a part of each shared computation took the last time."""

    # --- for front ends ---

    def add(self, *parts: object) -> None:
        """Make ``parts`` belong to this rank. All ranks of a group must add their observers in the same order."""
        for part in parts:
            self._parts.setdefault(type(part), part)
            if isinstance(part, StepObserver):
                self.observers.append(part)
        self.observers.sort(key=lambda observer: observer.stage)

    def find(self, kind: type[T]) -> T | None:
        """Return the first part of exactly this class, or None."""
        return self._parts.get(kind)

    def get(self, kind: type[T]) -> T:
        """Like ``find``, for a part that every such Manager has."""
        return self._parts[kind]

    @property
    def timeout_s(self) -> float:
        """How long a group may keep the others waiting."""
        return self._runtime.timeouts.current.timeout_ms / 1000

    def separate_exchange(self, name: str) -> GroupExchange:
        """Return an exchange among this group's ranks for another thread. It does not disturb the order of ``exchange``."""
        return GroupExchange(self._runtime, name)

    @property
    def settings(self) -> Settings:
        """This rank's settings."""
        return self._runtime.settings

    @property
    def is_writer_group(self) -> bool:
        """See ``Manager.is_writer_group``."""
        return self._member.is_writer_group

    @property
    def step_on_disk(self) -> int:
        """See ``JobMember``."""
        return self._member.step_on_disk

    @contextlib.contextmanager
    def saving(self, name: str = "", **options: Any) -> Generator[RunningSave]:
        """See ``Checkpoints.saving``. ``options`` are fields of ``Request``."""
        with self._finishing_if_lost(), self.checkpoints.saving(self._request(name, options)) as save:
            yield save

    def save(self, name: str, write: Callable[[RunningSave], object], **options: Any) -> bool:
        """See ``Checkpoints.save``. ``options`` are fields of ``Request``."""
        with self._finishing_if_lost():
            return self.checkpoints.save(self._request(name, options), write)

    def run_save(self, name: str, write: Callable[[RunningSave], object], **options: Any) -> RunningSave:
        """See ``Checkpoints.run``. ``options`` are fields of ``Request``."""
        with self._finishing_if_lost():
            return self.checkpoints.run(self._request(name, options), write)

    @contextlib.contextmanager
    def loading_together(self) -> Generator[None]:
        """See ``Meetings.loading``. Call on all ranks."""
        with self._meetings.loading():
            yield
        self.exchange(None)  # In a collective of the script, the wait for rank 0 could time out.

    def newest_usable(
        self, candidates: Iterable[T], load: Callable[[T], object], describe: Callable[[T], str] = str
    ) -> T | None:
        """Like ``loading.newest_usable``, on all ranks."""
        with self.loading_together():
            return loading.newest_usable(
                candidates, load, self.warn, self.exchange, describe, self._note_unusable
            )

    def _note_unusable(self, checkpoint: str) -> None:
        if self.settings.group_rank == 0:
            self.emit("unusable", checkpoint=without_password(checkpoint))

    def peers_hold_state(self) -> bool:
        """Ask the Lighthouse whether this starting group could fetch the state from others. Not a collective."""
        settings = self.settings
        place = (settings.lighthouse_address, settings.job_id, settings.replica_id, settings.security)
        return not self.status.started and loading.peers_hold_state(*place)

    def rely_on_peers(self, problem: str) -> bool:
        """Return whether other groups hold the state. If so, report ``problem``, and fetch from them. Call on all ranks."""
        if self.status.started or not self.from_leader(self.peers_hold_state):
            return False
        logger.warning("%s; fetching the state from the other groups instead", problem)
        self.warn(f"{self.settings.replica_id} fetched the state from its peers: {problem}")
        self._manager.rely_on_peers()
        return True

    def attend(self) -> None:
        """Before the first step, make other groups wait for this one in their barriers, however long it prepares."""
        self._meetings.attend(wait=False)

    def barrier(self, between_steps: bool = False) -> None:
        """Wait for the whole job, before the first step or after ``finish``. Call on all ranks; it is their barrier too.

        If the writer has died after the last step, another group is the writer afterwards. During training this does
        nothing, unless ``between_steps`` is set: the other groups then wait for the writer, which waits for nobody.
        """
        training = self.status.started and not self.finished
        if training and (self._member.has_left or not between_steps):
            return
        self.exchange(None)
        self.from_leader(lambda: self._meetings.barrier(only_writer=training))

    @property
    def sharing_groups(self) -> int:
        """The number of groups that have contributed to the last step, if this one has just committed it. Otherwise 1."""
        outcome, role = self.status.last_outcome, self.role
        is_between_steps = (
            role.committed and role.holds_state and not (self._member.is_in_step or self._member.has_left)
        )
        return outcome.contributors if outcome is not None and is_between_steps else 1

    def share_work(
        self,
        name: str,
        parts: int,
        compute: Callable[[int], R],
        must_hurry: Callable[[], bool] = lambda: False,
    ) -> list[R]:
        """Return ``compute`` of each part, some of them from other groups that make this call. Call on all ranks.

        This group computes the parts of any group that fails or is too slow. It waits for none once it ``must_hurry``.
        """
        key = self._meetings.key_of(f"{name} {self.settings.version}")
        shared = Parts(
            parts,
            lambda results: self._meetings.report_work(Work(key, parts, results)),
            self._part_s.get(name),
        )

        def next_part() -> int | None:
            # A wait must not count as work, or a hung group would be granted several times that wait (rule M31).
            with self._manager.phase("waiting for other groups"):
                return shared.next_part(must_hurry)

        try:
            while (part := self.from_leader(next_part)) is not None:
                began_s = time.monotonic()
                result = compute(part)
                shared.computed(part, result, time.monotonic() - began_s)
        finally:
            self._meetings.report_work(None)
        self._part_s[name] = shared.longest_s
        return self.from_leader(lambda: shared.results)

    def announce_last_output(self, name: str) -> Callable[[Callable[[], object]], None]:
        """Announce output of the last step that is no save, and that any group could write. Call on all ranks.

        Returns:
            A function that calls its argument in the writer. The other groups wait, and one takes over if that dies.
        """
        key = self._meetings.key_of(name)
        self._meetings.mark(key, "reached")

        def complete(write: Callable[[], object]) -> None:
            with self._manager.phase("waiting for the writer"):
                if (
                    self.from_leader(lambda: self._meetings.await_save(key, lambda: None))
                    == BoardAnswer.WRITE
                ):
                    write()
                    self.exchange(None)
                    self._meetings.mark(key, "written")

        return complete

    def pass_barriers(self) -> None:
        """Call before the next step, if ``barrier`` is used between steps. It releases groups in one that the writer skips."""
        if self.role.committed and self.role.is_writer_group and not self._member.has_left:
            self._meetings.pass_barriers()

    def finish(self) -> None:
        """Shut the Manager down, but take part in barriers and last saves until the process exits."""
        if not self._member.has_left:
            self.finished = True
            self.saved_files.restore()
            self._settle_role()
            self._yield_role()
            self._meetings.note_finished()
            self._manager.shutdown()
            self._meetings.count_barrier()

    def report_lost_state(self, names: Sequence[str]) -> None:
        """Give the verdict a reservation, because this group continues without these parts of the run's state."""
        for name in names:
            self.warn(
                f"{self.settings.replica_id} continues without {name}",
                Reservation(Code.STATE_NOT_RESTORED, f"a restarted group lacked {name}"),
            )

    @property
    def is_ordered_to_stop(self) -> bool:
        """Whether the Lighthouse has ordered all groups to leave, for an operator, a notice or a lasting failure."""
        return self._runtime.mailbox.save_is_wanted

    # --- for the Manager ---

    def step_began(self, first_of_run: bool) -> None:
        """Call when a step has begun."""
        core = self._runtime.loop.core
        self._member.step_began()
        self.saved_files.step_began(core.head)
        if self.role.head is None:
            self.saved_files.start_is_over()
            # A restarted or resumed group writes only after a commit: its loop may still be skipping epochs.
            holds_state = first_of_run and not core.catching_up
            self.role.elect(core.quorum, core.head, holds_state, committed=False, bids={})
        if self.settings.group_rank == 0 and (bid := self.role.bid) is not None:
            self.notes.offer(_BID, [self.settings.replica_id, bid])
        # A script that saves only on rank 0 fails in the writer, or with every_group in its first save.
        may_fail = self.role.is_writer_group or not self.checkpoints.any_written
        self.group.reach(core.head.step + 1, publish=may_fail)

    def step_finished(self, outcome: StepOutcome) -> None:
        """Call when a step has been committed or refused."""
        core = self._runtime.loop.core
        self._member.step_finished()
        holds_state = not (outcome.refused or core.catching_up)
        bids: dict[str, int] = dict(offered_in(outcome.scalars, _BID))
        self.role.elect(core.quorum, core.head, holds_state, committed=True, bids=bids)
        self.checkpoints.step_finished()

    def meet_leavers(self, holds_state: bool) -> bool:
        """Call on all ranks when the group has left. Return whether it must take part in saving the state."""
        if not all(self.exchange(holds_state)):
            return False
        self.role.is_leaving = True
        mailbox = self._runtime.mailbox
        may_be_behind = bool(mailbox.failure) and mailbox.is_relieved
        if not self.from_leader(lambda: self._meetings.meet_leavers(may_be_behind)):
            self.role.holds_state = False
            return False
        if self.settings.group_rank == 0:
            self.emit("last_holder", step=self._runtime.loop.core.head.step)
        return True

    def before_leaving(self, wait: bool) -> OSError | None:
        """Complete the saves. Call first in ``shutdown``, and raise the returned error last."""
        done = wait and not self._runtime.loop.core.ended and not self.is_unwinding
        self._settle_role()
        self.group.reach(math.inf, publish=done)
        error = self.checkpoints.complete(hold=done) if wait else None
        if not self.finished:
            self._meetings.close(script_ended=done)
        return error

    def left(self) -> None:
        """Call before the Manager closes its event log."""
        self._member.left()
        if not self.finished:
            self._meetings.close(script_ended=False)

    @property
    def final_writer(self) -> str:
        """The group on which the script's output depends, or an empty string."""
        role = self.role
        # After a refused step, the role is that of the quorum from which this group was evicted.
        is_outdated = role.writer == self.settings.replica_id and not role.holds_state
        is_presumed = role.head is None and role.is_writer_group
        return role.writer if self.script_writes_output and not (is_presumed or is_outdated) else ""

    @property
    def is_unwinding(self) -> bool:
        """Whether an exception is being handled that may have cut training short. That of a lost last save has not."""
        return sys.exception() is not None and sys.exception() is not self.checkpoints.lost_last_save

    @contextlib.contextmanager
    def _finishing_if_lost(self) -> Generator[None]:
        """If no group could write a last save, training is complete all the same, so a launcher must not restart this one."""
        try:
            yield
        except OSError as error:
            if error is self.checkpoints.lost_last_save:
                self.finish()
            raise

    def _request(self, name: str, options: dict[str, Any]) -> Request:
        request = Request(name, **options)
        if request.last:
            self._settle_role()
        if request.last and not request.local:
            self._yield_role(request.misuse)
        return request

    def _yield_role(self, misuse: str = "") -> None:
        """A first group that has restarted from the last checkpoint is not the writer. Call on all ranks."""
        loaded = self._runtime.loop.core.head
        if self.role.head is None and self.role.is_writer_group and loaded.step and not self._member.has_left:
            if misuse:
                self._member.check_all_ranks(misuse)
            self.from_leader(lambda: self._meetings.yield_to_holders(loaded))

    def _settle_role(self) -> None:
        """A run that has resumed from its last step commits nothing, but its output may still be missing."""
        core = self._runtime.loop.core
        if self.status.last_outcome is None and self.role.head is not None and not self._member.has_left:
            self.role.holds_state = not core.catching_up


@runtime_checkable
class RunsJob(Protocol):
    """A Manager. The special method keeps the services out of its public members, as ``__fspath__`` does for a path."""

    def __job__(self) -> JobServices: ...


def job_of(manager: RunsJob) -> JobServices:
    """Return the services of ``manager``."""
    return manager.__job__()
