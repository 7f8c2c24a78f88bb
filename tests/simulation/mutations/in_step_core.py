"""Bugs planted in the step core, its relay and the sentinel's verdict."""

from __future__ import annotations

from dataclasses import replace

import pytest
import schedules

from lighthouse.common.messages import Head, Position
from lighthouse.core import forming
from lighthouse.core.interface import Effect
from mutations.registry import mutation
from torchft_plus.core.manager.protocol import control_blocks, tally, voting
from torchft_plus.core.manager.protocol.attempt import Phase
from torchft_plus.core.manager.protocol.control_blocks import Summary
from torchft_plus.core.manager.protocol.membership import Membership
from torchft_plus.core.manager.protocol.relay import Relay
from torchft_plus.core.manager.protocol.replica import Replica
from torchft_plus.core.manager.protocol.step_core import StepCore
from torchft_plus.core.manager.protocol.verification import Verification
from torchft_plus.core.manager.protocol.voting import Voting
from torchft_plus.core.sentinel import decision, divergence_monitor
from torchft_plus.pb import peer_pb2 as pb


@mutation("M2: voted")
def no_voted_at_all(m: pytest.MonkeyPatch) -> None:
    original = Membership.position
    m.setattr(Membership, "position", lambda self: replace(original(self), voted=None))


@mutation("M2: voted is set before the yes, not when the vote is seen to break")
def voted_when_the_vote_breaks(m: pytest.MonkeyPatch) -> None:
    original, fence, hidden = Membership.position, Membership.fence, set[int]()

    def patched_fence(self: Membership, reason: str, quorum_id: int | None = None) -> None:
        (hidden.add if reason.startswith("revoked") else hidden.discard)(id(self))
        fence(self, reason, quorum_id)

    def position(self: Membership) -> Position:
        whole = original(self)
        return replace(whole, voted=None) if id(self) in hidden else whole

    m.setattr(Membership, "fence", patched_fence)
    m.setattr(Membership, "position", position)


@mutation("heads are compared as a whole")
def heads_by_step(m: pytest.MonkeyPatch) -> None:
    def by_step(a: Head, b: Head) -> bool:
        return a.step == b.step

    def holds(position: Position, head: Head) -> bool:
        voted = position.voted is not None and position.voted.step == head.step
        return position.in_sync and (position.head.step == head.step or voted)

    m.setattr(voting, "same_head", by_step)
    m.setattr(control_blocks, "same_head", by_step)
    m.setattr(forming, "holds", holds)


@mutation("M4: nothing is posted at or below the fenced id")
def acts_after_its_ask(m: pytest.MonkeyPatch) -> None:
    stop, tick = Membership.stop_acting, StepCore.tick

    def stop_acting(self: Membership, reason: str) -> None:
        if self.quorum.id > self.fenced_id:
            stop(self, reason)

    def tick_once(self: StepCore, now_ms: int):
        if self._member.requested:  # A deadline that is not cleared would fire forever.
            self._member.configuring_since_ms = self._voting.attempt.since_ms = None
            self._voting.attempt.awaited_ms = None
        return tick(self, now_ms)

    m.setattr(Membership, "stop_acting", stop_acting)
    m.setattr(StepCore, "tick", tick_once)


@mutation("M3: a commit needs the yes of all")
def commit_without_vote(m: pytest.MonkeyPatch) -> None:
    original = Voting._vote

    def vote(self: Voting, blocks: list[pb.ControlBlock], now_ms: int) -> None:
        self.attempt.heard.yes = self._member.topology.everybody
        original(self, blocks, now_ms)

    m.setattr(Voting, "_vote", vote)


@mutation("M7: a yes needs the data of every rank")
def vote_before_all_ranks_are_done(m: pytest.MonkeyPatch) -> None:
    original = StepCore.rank_done

    def rank_done(self: StepCore, rank, report, now_ms):
        if self._voting.is_current(report.attempt) and not report.failure:
            self._voting.attempt.done.update(range(self.group.group_world_size))
        return original(self, rank, report, now_ms)

    m.setattr(StepCore, "rank_done", rank_done)


@mutation("M1: weights say who contributed")
def joiners_are_counted(m: pytest.MonkeyPatch) -> None:
    original = control_blocks.summarise

    def summarise(blocks) -> Summary:
        return replace(original(blocks), total_weight=float(len(blocks)))

    m.setattr(voting, "summarise", summarise)


@mutation("M3: a broken connection is no no")
def broken_connection_is_a_no(m: pytest.MonkeyPatch) -> None:
    original = Voting.peer_gone

    def peer_gone(self: Voting, rank: int, lost: str | None) -> None:
        if lost is not None and self.attempt.phase is Phase.VOTED:
            self._replica.open_vote, self.attempt.phase = None, Phase.POSTED
        original(self, rank, lost)

    m.setattr(Voting, "peer_gone", peer_gone)


@mutation("M8: nothing is decided in an outage", "outage")
def commits_in_an_outage(m: pytest.MonkeyPatch) -> None:
    m.setattr(StepCore, "_in_outage", lambda self, now_ms: False)


@mutation(
    "A patient rank's second report may cross the answer to the first",
    schedule=schedules.a_second_boundary_report_crosses_the_answer,
)
def boundary_answered_twice(m: pytest.MonkeyPatch) -> None:
    original = StepCore.rank_boundary

    def rank_boundary(self: StepCore, rank: int, report: pb.RankBoundary):
        self._replica._answered_visits = 0
        return original(self, rank, report)

    m.setattr(StepCore, "rank_boundary", rank_boundary)


@mutation("M1: a step that is not finite is skipped by all")
def nothing_is_skipped(m: pytest.MonkeyPatch) -> None:
    original = control_blocks.summarise

    def summarise(blocks) -> Summary:
        return replace(original(blocks), skip=False)

    m.setattr(voting, "summarise", summarise)


@mutation("M34: every rank of a group can halt the run", schedule=schedules.one_rank_finds_a_difference)
def only_the_leader_halts(m: pytest.MonkeyPatch) -> None:
    original = StepCore.rank_posted

    def rank_posted(self: StepCore, rank: int, report: pb.RankPosted, now_ms: int) -> list[Effect]:
        if rank:
            report.ClearField("halt")
        return original(self, rank, report, now_ms)

    m.setattr(StepCore, "rank_posted", rank_posted)


@mutation("M34: a fence tells of a halt", schedule=schedules.one_rank_finds_a_difference)
def fence_hides_the_halt(m: pytest.MonkeyPatch) -> None:
    original = Voting.hear_verdict

    def hear_verdict(self: Voting, fenced: pb.PeerFenced) -> None:
        fenced.ClearField("halt")
        original(self, fenced)

    m.setattr(Voting, "hear_verdict", hear_verdict)


@mutation("M1: a stale block repeats the round for all")
def stale_data_counts(m: pytest.MonkeyPatch) -> None:
    original = control_blocks.summarise

    def summarise(blocks) -> Summary:
        return replace(original(blocks), stale=False)

    m.setattr(voting, "summarise", summarise)


@mutation("P1: a joiner records what its script copied", "shown")
def joiners_may_have_looked(m: pytest.MonkeyPatch) -> None:
    original = voting.summarise

    def summarise(blocks: list[pb.ControlBlock]) -> Summary:
        copies = [pb.ControlBlock.FromString(block.SerializeToString()) for block in blocks]
        for block in copies:
            block.replaced = block.replaced and block.weight > 0
        return original(copies)

    m.setattr(voting, "summarise", summarise)


@mutation("P1: every rank of a group has a script that looks", "shown")
def only_the_leader_has_looked(m: pytest.MonkeyPatch) -> None:
    original = StepCore.rank_posted

    def rank_posted(self: StepCore, rank: int, report: pb.RankPosted, now_ms: int) -> list[Effect]:
        report.replaced = report.replaced and rank == 0
        return original(self, rank, report, now_ms)

    m.setattr(StepCore, "rank_posted", rank_posted)


@mutation("P6: a script that waits within a step has a deadline", "shown")
def scripts_wait_for_ever(m: pytest.MonkeyPatch) -> None:
    m.setattr(StepCore, "rank_waiting", lambda self, rank, report, now_ms: [])


@mutation("P11: a step is not voted on while replicas differ", "flips")
def replicas_that_differ_vote(m: pytest.MonkeyPatch) -> None:
    original = Voting._compare_replicas

    def compare(self: Voting, blocks: list[pb.ControlBlock]) -> decision.Action:
        return decision.Action.GO_ON if any(block.inspects for block in blocks) else original(self, blocks)

    m.setattr(Voting, "_compare_replicas", compare)


@mutation("P11: who differs from the majority is not in sync", "flips")
def minority_stays_in_sync(m: pytest.MonkeyPatch) -> None:
    m.setattr(Replica, "take_verdict", lambda self, condemned: None)


@mutation("P11: only digests with the same label are compared", "flips")
def label_is_ignored(m: pytest.MonkeyPatch) -> None:
    def labels(blocks, group_rank):
        newest = [b.evidence[group_rank].digests[-1:] for b in blocks if group_rank < len(b.evidence)]
        found = [digest for digests in newest for digest in digests]
        return {(0, 0, 0, 1, 0): found} if found else {}

    m.setattr(decision, "_labels", labels)


@mutation("P11: every rank of a group is compared", "flips")
def only_the_leader_is_compared(m: pytest.MonkeyPatch) -> None:
    original = decision.judge

    def judge(blocks, *others):
        bare = [pb.ControlBlock() for _ in blocks]
        for copy, block in zip(bare, blocks, strict=True):
            copy.CopyFrom(block)
            del copy.evidence[1:]
        return original(bare, *others)

    m.setattr(divergence_monitor, "judge", judge)


@mutation("P11: more than half decide, and nobody else", "flips")
def the_first_one_is_right(m: pytest.MonkeyPatch) -> None:
    original = decision._differences

    def differences(group_rank, values, **options):
        return [
            replace(
                one,
                condemned=tuple(rank for rank, value in one.values if value != one.values[0][1]),
            )
            for one in original(group_rank, values, **options)
        ]

    m.setattr(decision, "_differences", differences)


@mutation(
    "M12: a delayed yes vote is sent before the fence",
    schedule=schedules.the_end_of_a_chain_commits_and_dies_before_its_yes_arrives,
)
def fence_overtakes_the_yes(m: pytest.MonkeyPatch) -> None:
    m.setattr(Relay, "_before_fence", lambda self: [])


@mutation("M12: a relay passes on the yeses that it has, and no others", "crash")
def relay_votes_for_its_subtree(m: pytest.MonkeyPatch) -> None:
    original = Relay._add_yes

    def add_yes(self: Relay, key, ranks: int, now_ms: int):
        below = sum(self.topology.beyond[child] for child in self.topology.children)
        return original(self, key, ranks | below * (ranks == 1 << self.topology.rank), now_ms)

    m.setattr(Relay, "_add_yes", add_yes)


@mutation("M12: only blocks that say the same become a cohort", "crash")
def cohort_forgets_who_is_stale(m: pytest.MonkeyPatch) -> None:
    m.setattr(tally, "add", lambda total, others, add=tally.add: add(total, _like(total, others)))


def _like(total: pb.PeerTally, others: list[pb.PeerTally]) -> list[pb.PeerTally]:
    for cohort in (cohort for other in others for cohort in other.cohorts):
        cohort.common = total.cohorts[0].common
    return others


@mutation("M15: a replayed state counts only when it has been compared", "joiners")
def replay_is_trusted(m: pytest.MonkeyPatch) -> None:
    m.setattr(voting, "verify", lambda blocks: Verification(frozenset(), differs=False))


@mutation("M15: an unverified group is no holder", "joiners")
def unverified_group_is_a_holder(m: pytest.MonkeyPatch) -> None:
    m.setattr(Replica, "in_sync", Replica.computes)


@mutation("M16: a group whose replay hangs ends", schedule=schedules.a_joiner_hangs_in_its_replay)
def hung_replay_goes_unnoticed(m: pytest.MonkeyPatch) -> None:
    m.setattr(StepCore, "rank_recovery", lambda self, rank, report: [])
