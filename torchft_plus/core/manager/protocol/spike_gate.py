"""One group's part in rule M23: the norm in its blocks, and its own spike. Pure."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence

from torchft_plus.core.manager.protocol.control_blocks import to_dict
from torchft_plus.core.manager.protocol.effects import Outbox
from torchft_plus.core.manager.protocol.group_info import GroupInfo
from torchft_plus.core.manager.protocol.microbatches import Coverage
from torchft_plus.core.manager.protocol.spikes import Action, SpikeResult, judge_norms
from torchft_plus.core.manager.record_encoding import counts_samples
from torchft_plus.pb import peer_pb2 as pb

_MAX_NAMED = 8
_OUTCOMES = {
    Action.APPLIED: "It was applied",
    Action.DROPPED: "This group's batch was dropped",
    Action.RECOMPUTED: "Other groups computed a normal gradient from the same data, so this host is at fault",
    Action.SKIPPED: "The step was skipped",
}


class SpikeGate:
    """Remembers, across the rounds and quorums of a step, whether this group's gradient has been left out."""

    def __init__(self, group: GroupInfo, out: Outbox) -> None:
        self._group = group
        self._out = out
        # Consecutive steps in which this group's batch was dropped.
        self.dropped_in_a_row = 0
        # The norm and the weight in this group's first block of the step, before any top-up.
        self._first: tuple[float, float] | None = None
        # With exact sums, the micro-batches in that block.
        self._first_microbatches: frozenset[int] | None = None
        # The verdict that made this group abstain in the running step, reduced to this group's own outliers.
        self._left_out: SpikeResult | None = None

    def forget_step(self) -> None:
        """Forget the running step. Call when it is committed or abandoned."""
        self._first = None
        self._first_microbatches = None
        self._left_out = None

    def fill(self, block: pb.ControlBlock, reports: Sequence[pb.RankPosted], rank: int) -> None:
        """Add the history and the norm of this group, whose replica rank is ``rank``, to its ``block``."""
        history = reports[0].history
        if history.steps:
            block.history.CopyFrom(history)
        if (left_out := self._left_out) is not None:
            if left_out.action is Action.DROPPED:
                block.spiked = True
                for work in block.work:
                    work.dropped = True
            else:
                own = left_out.outliers[0]
                block.norms.add(replica_rank=rank, norm=own.norm, weight=own.weight, suspect=True)
        elif self._group.exact_sums:
            self._fill_by_microbatch(block, reports, rank)
        elif self._group.on_spike != "off":
            weight = block.weight
            norm = math.hypot(
                *[report.norm * (report.weight / weight) for report in reports if weight and report.weight]
            )
            if self._first is None:
                self._first = (norm, weight)
            first_norm, first_weight = self._first
            if norm > 0:
                # The triangle inequality bounds what the top-ups have added to the weighted sum. See ``spikes._is_refuted``.
                added = 0.0 if weight == first_weight else norm * weight + first_norm * first_weight
                block.norms.add(replica_rank=rank, norm=norm, weight=weight, added=added)

    def _fill_by_microbatch(
        self, block: pb.ControlBlock, reports: Sequence[pb.RankPosted], rank: int
    ) -> None:
        """Add a norm for each micro-batch, so that the verdict does not depend on which group has computed it."""
        microbatches: defaultdict[int, list[pb.ShardNorm]] = defaultdict(list)
        for report in reports:
            for measured in report.shard_norms:
                microbatches[measured.shard].append(measured)
        if self._first_microbatches is None:
            self._first_microbatches = frozenset(microbatches)
        if not block.weight:
            return
        for microbatch, ranks in microbatches.items():
            weight = math.fsum(one.weight for one in ranks) / len(reports)
            norm = math.hypot(*[one.norm * (one.weight / weight) for one in ranks]) if weight > 0 else 0.0
            if norm > 0:
                added = 0.0 if microbatch in self._first_microbatches else norm * weight
                block.norms.add(replica_rank=rank, norm=norm, weight=weight, added=added)

    def judge(
        self, blocks: Sequence[pb.ControlBlock], policy: pb.BatchPolicy, coverage: Coverage | None
    ) -> SpikeResult | None:
        """Return the verdict on a round that could otherwise be voted on, or None if it has no norms."""
        group = self._group
        return judge_norms(
            blocks,
            group.spike_factor,
            skips=group.on_spike == "skip",
            recomputes=policy.top_up and not policy.max_micro_batches,
            is_covered=coverage is not None and coverage.covered == policy.shards,
        )

    def withdraws(self, verdict: SpikeResult, rank: int) -> bool:
        """Return whether this group must abstain in the round that ``verdict`` asks for."""
        own = [outlier for outlier in verdict.outliers if outlier.replica_rank == rank]
        if own:
            self._left_out = verdict._replace(outliers=own)
        return bool(own)

    def conclude(self, verdict: SpikeResult | None, block: pb.ControlBlock, rank: int) -> str:
        """Log this group's spike, if it had one in the step of its last ``block``. Return the description or ""."""
        if block.spiked:
            verdict = self._left_out
            self.dropped_in_a_row += 1
        elif block.weight > 0:
            self.dropped_in_a_row = 0
        if verdict is None:
            return ""
        own = [outlier for outlier in verdict.outliers if block.spiked or outlier.replica_rank == rank]
        if not own:
            return ""
        norm = own[0].norm
        ends = sorted(to_dict(block.positions).items())
        positions = {name: end for name, end in ends if counts_samples(name)}
        microbatches = sorted(microbatch for work in block.work for microbatch in work.shards)
        unit = "sync" if self._group.windowed else "step"
        text = (
            f"gradient spike in {unit} {block.step}{_place(positions, microbatches)}:"
            f" norm {norm:.3g}, against at most {verdict.usual:.3g} recently. {_OUTCOMES[verdict.action]}"
        )
        self._out.emit(
            "spike",
            step=block.step,
            norm=norm if math.isfinite(norm) else None,
            usual=verdict.usual,
            alone=verdict.alone,
            action=verdict.action.value,
            positions=positions,
            shards=microbatches,
            text=text,
        )
        return text


def _place(positions: dict[str, int], microbatches: list[int]) -> str:
    parts = [f"micro-batches {microbatches}"] if 0 < len(microbatches) <= _MAX_NAMED else []
    parts += [f"{name!r} up to position {end}" for name, end in list(positions.items())[:_MAX_NAMED]]
    return f" ({', '.join(parts)})" if parts else ""
