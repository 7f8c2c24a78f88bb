"""A step under ``exact_sums``: what the loop hands over, and what cannot be exact. See docs/constant-batch.md."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence

import torch

from torchft_plus.core.config import conflicts
from torchft_plus.core.manager.record_encoding import NOTE_PREFIX
from torchft_plus.core.manager.training.outcome import UnsupportedLoopError
from torchft_plus.core.reduce.fixed_point import join_sum, split_sum
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.pb import peer_pb2 as pb

LEAST_WEIGHT = 2.0**-40
"""Weight of batches that have no tokens. With weight 0 their positions would never advance."""

_PREFIX = NOTE_PREFIX + "bin "
_WEIGHT = NOTE_PREFIX + "weight"
_LOOPS = "leave batch at its default, and in a script loop over loader.steps() or use ConstantBatch"


class ExactStep:
    """Sums the gradients, weights and numbers of a step so that no bit depends on which group computes an accumulation.

    The quorum adds scalars in floating point, so weights and numbers travel as one scalar for each bin (``fixed_point``).

    Args:
        attached: the Manager's list of reductions, which is complete at the first step.
        ranks: the number of ranks in a group.
    """

    def __init__(self, attached: Sequence[AttachedReduction], ranks: int) -> None:
        self._attached = attached
        self._ranks = ranks
        self._weights: list[float] = []
        """The weight of each accumulation that this rank has added in the running step."""
        self._norms: dict[int, tuple[torch.Tensor, float]] = {}
        """The norm of this rank's mean gradient, and its weight, for each micro-batch of the running step."""
        self.numbers: dict[str, list[float | torch.Tensor]] = {}
        """The addends of those scalars of the running step that must be exact. The loop also passes their rounded sums."""

    def step_begins(self, policy: pb.BatchPolicy) -> None:
        """Forget the last step.

        Raises:
            UnsupportedLoopError: failures could change the result of this run.
        """
        self._weights = []
        self._norms = {}
        self.numbers = {}
        if not policy.shards:
            raise UnsupportedLoopError(f"{conflicts.ELASTIC.message}: {_LOOPS}")
        may_be_short = policy.max_micro_batches > 0 or not (policy.top_up or policy.wait)
        if may_be_short:
            raise UnsupportedLoopError(conflicts.SHORT_STEPS.message)
        on_gpu = any(
            parameter.is_cuda
            for reducer in self._reducers()
            for _, parameter in reducer.held_parameters()[:1]
        )
        if on_gpu and not torch.are_deterministic_algorithms_enabled():
            raise UnsupportedLoopError(
                "exact_sums needs deterministic kernels on a GPU: call torch.use_deterministic_algorithms(True), or "
                "set TorchTitan's debug.deterministic"
            )

    def add_accumulation(self, microbatch: int, unit: float, weight: float) -> None:
        """Move ``unit`` times the gradients into the sums, and add the accumulation's ``weight``, which must be positive."""
        norms = [norm for reducer in self._reducers() for norm in reducer.add_exactly(unit)]
        if norms:
            together = torch.stack([norm.to(norms[0].device) for norm in norms])
            norm_of_mean = together.square().sum().sqrt() * (unit / weight)
            self._norms[microbatch] = (norm_of_mean, weight)
        self._weights.append(weight)

    def microbatch_norms(self) -> list[pb.ShardNorm]:
        """Return the norm of each accumulation. An overflow is no spike if a ``GradScaler`` handles it."""
        is_checked = all(reducer.check_finite for reducer in self._reducers())
        reports: list[pb.ShardNorm] = []
        for microbatch, (norm, weight) in self._norms.items():
            number = float(norm)
            if math.isfinite(number) or is_checked:
                number = math.inf if math.isnan(number) else number
                reports.append(pb.ShardNorm(shard=microbatch, norm=number, weight=weight))
        return reports

    def check(self, weight: float, has_own_reductions: bool) -> None:
        """Check a step before its vote, in which this rank has ``weight``.

        Raises:
            UnsupportedLoopError: the step has sums that are not exact.
        """
        if weight > LEAST_WEIGHT and not self._weights:
            raise UnsupportedLoopError(
                f"exact_sums needs a loop that computes one micro-batch at a time: {_LOOPS}"
            )
        if has_own_reductions:
            raise UnsupportedLoopError(
                "manager.allreduce() cannot be used with exact_sums, because its sum depends on which groups are present"
            )

    def scalars(self) -> dict[str, float]:
        """Return the bins of this rank's weight and numbers."""
        return {
            f"{_PREFIX}{number}:{name}": digit
            for name, addends in {**self.numbers, _WEIGHT: self._weights}.items()
            for number, digit in split_sum(map(float, addends)).items()
        }

    def totals(self, total_weight: float, sums: Mapping[str, float]) -> tuple[float, dict[str, float]]:
        """Return the total weight and the scalars of a commit, with exact sums in place of the quorum's."""
        scalars = dict[str, float]()
        bins = defaultdict[str, dict[str, float]](dict)
        for key, value in sums.items():
            if key.startswith(_PREFIX):
                number, _, name = key.removeprefix(_PREFIX).partition(":")
                bins[name][number] = value
            else:
                scalars[key] = value
        # A group's weight is the mean of its ranks' weights. Without an accumulation there is no gradient to divide.
        total_weight = join_sum(bins.pop(_WEIGHT, {}), self._ranks) or total_weight
        return total_weight, scalars | {name: join_sum(digits) for name, digits in bins.items()}

    def _reducers(self) -> list[GradientReducer]:
        return [attachment for attachment in self._attached if isinstance(attachment, GradientReducer)]
