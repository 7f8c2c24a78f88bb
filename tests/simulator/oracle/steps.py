"""Checks the steps that ranks apply against the promises about data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from lighthouse.common.messages import Head, Process, Quorum
from lighthouse.pb import torchft_pb2
from simulator.content import FORGETFUL, WRONG, Gradient, number_of
from simulator.doubles.collective import Operation
from simulator.oracle.batches import check_batch
from simulator.oracle.lineage import Key, key_of
from simulator.oracle.views import RankView
from simulator.world import World
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.pb import peer_pb2 as pb

SHELL_ENDS = (
    "this group has lost a rank",
    "not all ranks of this group reached",
    "a collective of the group has lost",
    "this group failed to recover",
)
"""Prefixes of the errors with which a fault may stop a training thread without a command from its leader."""


class StepOracle:
    """Records the contents of each committed step and checks every rank against them."""

    def __init__(self, world: World, quorums: Mapping[int, Quorum]) -> None:
        self.world = world
        self.calm_steps = 0
        """Consecutive steps to which all groups have contributed since the last fault."""
        self.committed_batches = 0
        self.lost_gradients = 0
        """Number of gradients that a live group computed for a step that was then refused."""
        self.dropped: set[tuple[str, int]] = set()
        """Positions after batches whose gradients were not finite, or were a spike."""
        self.replaced: set[Head] = set()
        """Steps for which a rank posted a different result than its script had seen."""
        self.miscomputing: set[Process] = set()
        self.canaries: dict[Process, bool] = {}
        """The canaries of updates, each with whether its code computes other gradients."""
        self.forgetful: set[Process] = set()
        """Restarted processes that compute other gradients if they have missed a step."""
        self.bad_batches: dict[tuple[str, int], bool] = {}
        """By the position after it, whether a batch gives a spike in every group."""
        self.spiked_steps: set[int] = set()
        self.spoiled: Counter[int] = Counter()
        """By step, how many gradients of a batch that is repaired were not finite."""
        self._quorums = quorums
        self._positions: dict[Key, dict[str, int]] = {}
        self._contents: dict[Key, str] = {}
        self._commits: dict[Key, object] = {}
        self._outcomes: dict[tuple[Process, int], object] = {}
        self._torchft_members: dict[int, list[str]] = {}
        self._torchft_ids: dict[str, int] = {}

    def stands(self, rank: RankView) -> None:
        """Check that in-sync ranks with equal heads have equal contents (P1).

        An incorrect replay is allowed only in a group that does not report itself to the Lighthouse as a holder (M15).
        """
        head = rank.core.head
        own = rank.replica.content
        leader = rank.group.core
        if own.startswith(WRONG):
            if leader is not None and leader.in_sync:
                self.world.fail("M15", f"{rank.name} counts as a holder of {head} after a wrong replay")
            return
        if own != (content := self._contents.setdefault(key_of(head), own)):
            self.world.fail("P1", f"{rank.name} at {head} holds {own}, others {content}")

    def ended(
        self,
        rank: RankView,
        outcome: StepOutcome,
        own: Gradient | None,
        operation: Operation | None,
        seen: set[float],
    ) -> tuple[Gradient, ...]:
        """Check the outcome of a step on one rank, and return the committed gradients.

        Args:
            own: the gradient that the rank computed.
            operation: the rank's most recently posted operation.
            seen: see ``Script.seen``.
        """
        rank.outcomes += 1
        how = (outcome.applied, outcome.refused, outcome.head)
        if how != (other := self._outcomes.setdefault((rank.group.process, rank.outcomes), how)):
            self.world.fail("M7", f"{rank.name} ended a step as {how}, but another rank as {other}")
        if outcome.refused:
            self.lost_gradients += own is not None
            survivor = not (rank.replayed or self._was_evicted_as_joiner(rank, outcome.head))
            if own is not None and self.world.settings.only_deaths and survivor:
                self.world.fail(
                    "P3", f"{rank.name} is alive, but its gradient {own} is lost at {outcome.head}"
                )
            return ()
        if operation is None or operation.result is None:
            self.world.fail("M7", f"{rank.name} commits {outcome.head} without the reduced gradients")
        self._check_data(rank, outcome, operation.result, seen)
        self._compare(rank, outcome, operation.result)
        return operation.result

    def _was_evicted_as_joiner(self, rank: RankView, head: Head) -> bool:
        """Return True if the group joined its last quorum before that of ``head``, which committed nothing (rule L8).

        It may get the state after its eviction, and compute a gradient while the others continue. It is no survivor.
        """
        process = rank.group.process
        earlier = [
            q for q in self._quorums.values() if q.id < head.quorum_id and q.rank_of(process) is not None
        ]
        last = max(earlier, key=lambda quorum: quorum.id, default=None)
        return (
            last is not None
            and any(member.process == process and not member.contributor for member in last.members)
            and not any(quorum_id == last.id for _, quorum_id, _ in self._commits)
        )

    def leaves(self, rank: RankView, waited_ms: int) -> None:
        """Check that the first rank to leave a group was released by the Lighthouse, or timed out waiting for that."""
        core = rank.group.core
        if (
            core is not None
            and core.ended is None
            and sum(peer.core.ended for peer in rank.group.ranks.values()) <= 1
            and waited_ms < self.world.settings.timeouts.shutdown_ms
        ):
            self.world.fail(
                "F35", f"{rank.name} leaves at {rank.core.head} before the Lighthouse has released it"
            )

    def gave_up(self, rank: RankView, reason: str | None) -> None:
        """Check that the exception that stopped a training thread is an expected one."""
        if "in the audit" in (reason or ""):
            self.world.hit("an audit ends a group")
            if rank.group.process not in self.miscomputing:
                self.world.fail("M14", f"{rank.name} computed correctly but failed the audit: {reason}")
        if "the canary computed" in (reason or ""):
            self.world.hit("an audit ends a canary")
        if "has returned with the right weights" in (reason or ""):
            self.world.hit("a proof ends a group")
            if not self.forgetful:
                self.world.fail("M29", f"{rank.name} computed correctly but failed its proof: {reason}")
        if "this host is at fault" in (reason or ""):
            self.world.hit("a spike ends a group")
            if rank.group.process not in self.miscomputing:
                self.world.fail("M23", f"{rank.name} computed correctly but is blamed for a spike: {reason}")
        if reason is not None and not rank.core.ended and not reason.startswith(SHELL_ENDS):
            self.world.fail("shell", f"{rank.name} stopped unexpectedly: {reason}")

    def torchft_answered(self, caller: torchft_pb2.QuorumMember, quorum: torchft_pb2.Quorum) -> None:
        """Check what torchft's managers rely on: a quorum includes the caller, an id is unique, and a failure changes the id."""
        name = caller.replica_id
        names = [member.replica_id for member in quorum.participants]
        self.world.trace(name, "at step {} is in quorum {} of {}", caller.step, quorum.quorum_id, names)
        if caller not in quorum.participants or len(names) < self.world.settings.lighthouse.min_replicas:
            self.world.fail("L4", f"{name} at step {caller.step} is answered with {quorum}")
        if names != self._torchft_members.setdefault(quorum.quorum_id, names):
            self.world.fail("P2", f"two quorums have the id {quorum.quorum_id}")
        if quorum.quorum_id < self._torchft_ids.get(name, 0) + bool(caller.commit_failures):
            self.world.fail(
                "P2", f"{name} is given quorum {quorum.quorum_id} after {self._torchft_ids[name]}"
            )
        self._torchft_ids[name] = quorum.quorum_id
        if name == names[0]:
            self._count_calm(len(names))

    def _check_data(
        self, rank: RankView, outcome: StepOutcome, result: tuple[Gradient, ...], seen: set[float]
    ) -> None:
        what = f"{rank.name} commits {outcome.head} with weight {outcome.total_weight} from {result}"
        if any(gradient.computed_at.startswith(WRONG) for gradient in result):
            self.world.fail("M15", f"a gradient of a wrongly replayed state is committed: {what}")
        if not outcome.catching_up and rank.replica.content.startswith(WRONG):
            self.world.fail("M15", f"a wrongly replayed state is kept: {what}")
        if any(gradient.flaw == "changed code" for gradient in result):
            self.world.fail("M14", f"the gradient of a canary that computes otherwise is committed: {what}")
        if rank.took_every_step and any(gradient.flaw == FORGETFUL for gradient in result):
            self.world.fail("M29", f"the gradient of a group that has lost state is committed: {what}")
        if outcome.contributed and rank.group.process in self.canaries:
            self.world.hit("a canary's gradient counts")
        if outcome.applied and rank.core.average_is_finite and any(one.flaw == "spike" for one in result):
            self.world.fail("M23", f"a spike is applied: {what}")
        if any(gradient.flaw == "halted" for gradient in result):
            self.world.fail("M34", f"the gradient of a group that has reported a halt is committed: {what}")
        is_given_up = self._check_repair(rank, outcome, what)
        harmless = ("", "spike", FORGETFUL, *["not finite"] * is_given_up)
        if any(gradient.flaw not in harmless for gradient in result):
            self.world.fail("M1", f"a stale or non-finite gradient is committed: {what}")
        if (
            outcome.skipped
            and outcome.total_weight
            and not is_given_up
            and outcome.head.step not in self.spiked_steps
            and not (outcome.replaced and outcome.head in self.replaced)
        ):
            self.world.fail("P10", f"a step is skipped for no reason: {what}")
        if (
            outcome.applied
            and not 0 < sum(len(contribution.batches) for contribution in result) == outcome.total_weight
        ):
            self.world.fail("P1", what)
        if len({(gradient.computed_at, gradient.fragment) for gradient in result}) > 1:
            self.world.fail("P1", f"gradients of different states or parts are averaged: {what}")
        if outcome.applied and seen and seen != {sum(map(number_of, result))}:
            self.world.fail("P1", f"the script saw a result other than the committed one: {what}")

    def _check_repair(self, rank: RankView, outcome: StepOutcome, what: str) -> bool:
        """Return whether the step may have a gradient that is not finite, because a second computation has failed (M11)."""
        settings = self.world.settings
        # A flat loop cannot start over, and the last holder cannot join again.
        has_failed_twice = self.spoiled[outcome.head.step] >= (1 if settings.flat_loop else 2)
        if not rank.core.average_is_finite:
            self.world.hit("a script gets an average that is not finite")
            if not (has_failed_twice and settings.on_nonfinite == pb.Nonfinite.SHOW):
                self.world.fail("M11", f"an average that is not finite is left to the script: {what}")
            return True
        return outcome.skipped and has_failed_twice

    def _compare(self, rank: RankView, outcome: StepOutcome, result: tuple[Gradient, ...]) -> None:
        key = key_of(outcome.head)
        contributions = tuple(batch for contribution in result for batch in contribution.batches)
        if key not in self._commits:
            self._check_accounts(outcome, contributions)
            self._count_calm(len(result) + self._spares(outcome))
            if self.world.settings.batch.shards:
                check_batch(self.world, outcome, result)
            self.committed_batches += len(result)
        own = (contributions, outcome.skipped, outcome.replaced)
        if own != (first := self._commits.setdefault(key, own)):
            self.world.fail("P1", f"{rank.name}: {outcome.head} has {own}, others have {first}")

    def _spares(self, outcome: StepOutcome) -> int:
        policy = self.world.settings.batch
        members = self._quorums[outcome.head.quorum_id].groups
        return max(0, members - min(policy.shards or members, policy.active_groups or members))

    def _count_calm(self, groups: int) -> None:
        full = self.world.calm and groups >= self.world.settings.groups - self.world.absent
        self.calm_steps = self.calm_steps + 1 if full else 0

    def _check_accounts(self, outcome: StepOutcome, contributions: tuple[tuple[str, int], ...]) -> None:
        """Check that each batch of each replica is committed once, in order (P10)."""
        moved = {replica_id: batch + 1 for replica_id, batch in contributions}
        if len(moved) < len(contributions):
            self.world.fail("P10", f"step {outcome.head} commits a batch twice: {contributions}")
        moved.update(outcome.positions.items() & self.dropped)
        if outcome.applied and moved != outcome.positions:
            self.world.fail(
                "P10",
                f"step {outcome.head} commits {contributions}, but its positions are {outcome.positions}",
            )
        quorum = self._quorums[outcome.head.quorum_id]
        previous = outcome.head.step - 1
        key = self._parent(quorum, outcome.head)
        before = self._positions.get(key) if previous else {}
        if before is None:
            self.world.fail("P10", f"step {outcome.head} was committed before its parent step")
        for replica_id, position in outcome.positions.items():
            if before.get(replica_id, 0) != position - 1:
                self.world.fail(
                    "P10",
                    f"step {outcome.head} commits batch {position - 1} of {replica_id}, expected {before.get(replica_id, 0)}",
                )
        self._positions[key_of(outcome.head)] = {**before, **outcome.positions}

    def _parent(self, quorum: Quorum, head: Head) -> Key:
        if quorum.base.step == head.step - 1:
            return key_of(quorum.base)
        return (head.step - 1, quorum.id, "")
