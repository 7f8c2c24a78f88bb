"""Gradients that are not finite (rule M11). Pure.

Such a gradient comes from a faulty host or from the batch itself, and only a second computation tells which. ``judge``
says how a constant batch gets one, with the same result on every member. ``NonfiniteGate`` is one group's part.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import Enum, auto
from typing import NamedTuple

from lighthouse.common import policy as difference_policy
from lighthouse.common.reservations import Code
from torchft_plus.core.manager.protocol.control_blocks import Summary
from torchft_plus.core.manager.protocol.effects import Outbox
from torchft_plus.core.manager.protocol.short_lists import first_few
from torchft_plus.pb import peer_pb2 as pb

_MAX_NAMED = 8
_OUTCOMES = {
    "dropped": "so its batch is dropped",
    "recomputed": "so its batch was computed again, with a finite result",
    "skipped": "so the step is skipped",
    "shown": "so the script gets an average that is not finite, as in the stock job",
}


class Action(Enum):
    """What the members of a verdict do."""

    HAND_OVER = auto()
    """They abstain, and the others compute their micro-batches."""
    START_OVER = auto()
    """They drop their gradients, and compute their micro-batches again within the step."""
    REJOIN = auto()
    """Their loops cannot do that. They join again at the head, which undoes whatever their scripts do after the step."""
    GIVE_UP = auto()
    """A second computation has failed too, or there can be none. The blocks' ``on_nonfinite`` applies."""


class Verdict(NamedTuple):
    """The result for a round that lacks a finite gradient for some micro-batch."""

    action: Action
    ranks: Sequence[int]
    blames_host: bool = False
    """With GIVE_UP: other groups' gradients are finite, and none of them has tried these micro-batches."""


def is_repaired(policy: pb.BatchPolicy) -> bool:
    """Return whether a batch with a gradient that is not finite is computed again. Otherwise it is dropped."""
    return policy.wait or policy.top_up or policy.proves


def judge(
    policy: pb.BatchPolicy, work: Sequence[pb.ShardWork], covered: int, unable: Collection[int]
) -> Verdict | None:
    """Judge a round whose coverage is final. Return None if there is nothing to repair.

    Args:
        policy: The batch policy in force.
        work: The work of all in-sync members, in rank order.
        covered: The number of micro-batches in the sum.
        unable: Members that get no top-up.
    """
    failing = [entry for entry in work if entry.nonfinite.is_in_sum]
    if not failing:
        # The members that were to stand in may have died since.
        withdrawn = [entry for entry in work if entry.nonfinite.withdrawn and entry.nonfinite.can_start_over]
        return Verdict(Action.START_OVER, [withdrawn[0].replica_rank]) if withdrawn and not covered else None
    ranks = [entry.replica_rank for entry in failing]
    if any(_has_failed_elsewhere(entry, work) for entry in failing):
        return Verdict(Action.GIVE_UP, ranks)
    has_healthy = any(
        not (entry.abstains or entry.replica_rank in ranks or entry.replica_rank in unable) for entry in work
    )
    if has_healthy and policy.top_up and not policy.max_micro_batches:
        return Verdict(Action.HAND_OVER, ranks)
    is_first_failure = not any(entry.nonfinite.earlier for entry in failing)
    if is_first_failure and all(entry.nonfinite.can_start_over for entry in failing):
        return Verdict(Action.START_OVER, ranks)
    if is_first_failure and has_healthy and policy.wait:
        return Verdict(Action.REJOIN, ranks)
    return Verdict(Action.GIVE_UP, ranks, blames_host=has_healthy)


def _has_failed_elsewhere(own: pb.ShardWork, work: Sequence[pb.ShardWork]) -> bool:
    microbatches = set(own.shards)
    return any(not microbatches.isdisjoint(entry.nonfinite.earlier) for entry in work if entry is not own)


def response_of(blocks: Sequence[pb.ControlBlock]) -> pb.Nonfinite.Response:
    """Return the response for a step that is not repaired. The values are ordered by precedence."""
    return max(block.on_nonfinite for block in blocks)


def halt_for(step: int, names: Sequence[str], blames_host: bool) -> pb.Halt:
    """Return the halt of a run in which the gradients of the groups ``names`` stay not finite."""
    remedy = "Check the data of that step, and the learning rate"
    if blames_host:
        remedy = "Those of other groups were finite, so check the hosts, and the data of that step"
    cause = f"in step {step}, the gradients of {first_few(names, _MAX_NAMED)} were not finite. {remedy}"
    return pb.Halt(code=Code.STEPS_SKIPPED, reason=difference_policy.refusal(Code.STEPS_SKIPPED, cause))


class NonfiniteGate:
    """Remembers this group's failures, across the rounds and quorums of a step and from step to step."""

    def __init__(self, out: Outbox) -> None:
        self._out = out
        self.in_a_row = 0
        """Consecutive steps in which this group's gradients were not finite, and its host may have been the cause."""
        self.skips_in_a_row = 0
        """Consecutive steps that were skipped for gradients that were not finite."""
        self._step = 0
        """The step to which the next two attributes belong."""
        self._earlier: Sequence[int] = ()
        self._is_withdrawn = False

    def has_failed_in(self, step: int) -> bool:
        """Return whether this group has given up a gradient of ``step``, because it was not finite."""
        return self._step == step

    def fill(self, block: pb.ControlBlock, reports: Sequence[pb.RankPosted]) -> None:
        """Add this group's failures in the step to its ``block``, which has its work."""
        has_failed = self.has_failed_in(block.step)
        if block.finite and not has_failed:
            return
        own = block.work[0].nonfinite
        own.is_in_sum = not block.finite
        own.can_start_over = all(report.can_start_over for report in reports)
        if has_failed:
            own.earlier.extend(self._earlier)
            own.withdrawn = self._is_withdrawn

    def repair(self, action: Action, block: pb.ControlBlock) -> None:
        """Record that this group takes ``action`` for the gradient of its ``block``."""
        self._step = block.step
        self._earlier = block.work[0].shards[:]
        self._is_withdrawn = action is Action.HAND_OVER

    def committed(self, step: int, summary: Summary, block: pb.ControlBlock, rank: int) -> None:
        """Extend or end the two series, and log this group's failure. ``block`` is its last one in ``step``."""
        # A step in which no group has posted a gradient neither counts nor ends the series.
        if summary.skip and summary.nonfinite:
            self.skips_in_a_row += 1
        elif summary.contributors:
            self.skips_in_a_row = 0
        has_failed = rank in summary.nonfinite or self.has_failed_in(step)
        self._step = 0
        if not has_failed:
            if block.weight > 0:
                self.in_a_row = 0
            return
        if not summary.blames_batch:
            self.in_a_row += 1
        if block.abstains and not block.finite:
            outcome = "dropped"
        elif summary.skip:
            outcome = "skipped"
        else:
            outcome = "shown" if summary.nonfinite else "recomputed"
        text = f"the gradients of step {step} were not finite, {_OUTCOMES[outcome]}"
        self._out.emit("nonfinite", step=step, in_a_row=self.in_a_row, outcome=outcome, text=text)
