"""Judges the gradient norms in the blocks of a round (rule M23). Pure, with the same result on every member.

The blocks also carry the history of norms, so a member that has just joined or missed steps judges like the others.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from torchft_plus.core.manager.protocol.frame_validation import MAX_PROGRESS, MAX_WEIGHT
from torchft_plus.pb import peer_pb2 as pb

WARM_UP_STEPS = 10
"""Nothing is a spike until this many steps have been measured."""
PERIOD = 50
"""Steps are grouped into periods of this length. The history holds the largest norm of the current and the previous period."""
MAX_IN_A_ROW = 10
"""After this many consecutive steps with a spike, the run accepts the larger norm as normal.

A group whose gradient was dropped this many times in a row, while others contributed, exits.
"""


class Action(Enum):
    """What happens to a gradient that is a spike. The values appear in the ``spike`` event."""

    APPLIED = "applied"
    DROPPED = "dropped"
    """The group abstains, and its data position advances."""
    SUSPECTED = "suspected"
    """The group abstains, and other groups compute its micro-batches."""
    RECOMPUTED = "recomputed"
    """Other groups have computed a suspected group's micro-batches and got a normal gradient, so that group's host is at fault."""
    SKIPPED = "skipped"
    """No group applies the step."""


class SpikeResult(NamedTuple):
    """The result for one round."""

    history: pb.NormHistory
    """The history after this step, if the round is committed."""
    action: Action = Action.APPLIED
    outliers: Sequence[pb.GroupNorm] = ()
    usual: float = 0.0
    """The largest norm of recent steps."""
    alone: bool = False
    """Whether the spike points to a host: most other groups had normal gradients, and nothing blames the data."""


def judge_norms(
    blocks: Sequence[pb.ControlBlock], factor: float, skips: bool, recomputes: bool, is_covered: bool
) -> SpikeResult | None:
    """Compare the norms of a complete round with recent steps and with each other. Return None if there are none.

    Args:
        blocks: The blocks of all members or cohorts.
        factor: A norm is a spike if it is this many times the largest of recent steps.
        skips: Whether spikes are kept out of the step.
        recomputes: Whether the other groups compute the micro-batches of one that abstains.
        is_covered: Whether the round has all micro-batches of a constant batch.
    """
    measured: list[pb.GroupNorm] = []
    suspects: list[pb.GroupNorm] = []
    history = blocks[0].history
    heaviest = 0.0
    for block in blocks:
        # A member that has missed steps has an older history, so all use the longest.
        if block.history.steps > history.steps:
            history = block.history
        for report in block.norms[:]:
            if report.suspect:
                suspects.append(report)
            elif report.norm > 0 and 0 < report.weight <= MAX_WEIGHT:
                measured.append(report)
                heaviest = max(heaviest, report.weight)
    if not (measured or suspects):
        return None
    usual = max(history.peak, history.earlier_peak)
    is_warm = history.steps >= WARM_UP_STEPS and usual > 0
    limit = factor * usual if is_warm else math.inf
    outliers: list[pb.GroupNorm] = []
    normal_peak = 0.0
    finite_peak = 0.0
    for report in measured:
        # The mean gradient of a smaller batch is noisier, and counts for less in the average.
        norm = report.norm * math.sqrt(report.weight / heaviest)
        if norm > limit:
            outliers.append(report)
        if norm < math.inf:
            finite_peak = max(finite_peak, norm)
            if norm <= limit:
                normal_peak = max(normal_peak, norm)
    if not (outliers or suspects):
        return SpikeResult(_after(history, normal_peak, 0))
    alone = 2 * len(outliers) <= len(measured)
    # The larger norm has lasted, so it enters the history as the new normal.
    if history.in_a_row >= MAX_IN_A_ROW:
        return SpikeResult(_after(history, finite_peak, 0), Action.APPLIED, outliers, usual, alone)
    if not skips:
        action = Action.APPLIED
    elif suspects:
        # The suspect's host is blamed only if others have computed all its data, and have found no spike in it.
        is_host = is_covered and not outliers and _is_refuted(suspects[0], measured)
        action = Action.RECOMPUTED if is_host else Action.SKIPPED
        outliers = suspects
    elif recomputes:
        contributors = [entry for block in blocks for entry in block.work if not entry.abstains]
        is_one_group = len({outlier.replica_rank for outlier in outliers}) == 1
        # Computing the data again needs another group, and points to a host only if there is a single suspect.
        action = Action.SUSPECTED if is_one_group and len(contributors) > 1 else Action.SKIPPED
    else:
        action = Action.DROPPED if alone else Action.SKIPPED
    if skips:
        # Each action that leaves out single groups blames their hosts. A skipped step blames none.
        alone = action is not Action.SKIPPED
    return SpikeResult(_after(history, normal_peak, history.in_a_row + 1), action, outliers, usual, alone)


def _is_refuted(suspect: pb.GroupNorm, measured: Sequence[pb.GroupNorm]) -> bool:
    """Return whether the other groups have recomputed the suspect's micro-batches without reproducing its spike.

    This looks at how much the top-up has added to their gradients. The norms of their whole gradients could look normal
    even with a bad micro-batch, because their own micro-batches dilute it.
    """
    added = 0.0
    for report in measured:
        added += report.added
    return 2 * added < suspect.norm * suspect.weight


def _after(history: pb.NormHistory, norm: float, in_a_row: int) -> pb.NormHistory:
    """Return ``history`` after one more step, whose largest accepted norm is ``norm``."""
    steps = history.steps
    peak = history.peak
    earlier_peak = history.earlier_peak
    if steps % PERIOD == 0:
        earlier_peak = peak
        peak = 0.0
    return pb.NormHistory(
        steps=min(steps + 1, MAX_PROGRESS), peak=max(peak, norm), earlier_peak=earlier_peak, in_a_row=in_a_row
    )
