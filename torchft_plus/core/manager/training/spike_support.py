"""A rank's side of the spike gate: its copy of the history of norms, and the loops that cannot skip a spike."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from torchft_plus.core.manager.protocol.frame_validation import MAX_PROGRESS
from torchft_plus.core.manager.training.outcome import UnsupportedLoopError
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.core.state.errors import StateError
from torchft_plus.pb import peer_pb2 as pb

_KEY = "spike_history"


class NormHistory:
    """Holds the history of gradient norms from the newest commit. The rank sends it with its reports, and saves it."""

    def __init__(self) -> None:
        self.newest = pb.NormHistory()

    def update(self, history: pb.NormHistory) -> None:
        """Take ``history`` unless it is older. A joiner receives its base's after later commits."""
        if history.steps >= self.newest.steps:
            self.newest = history

    def get_values(self) -> dict[str, Any]:
        """Return the entry for a checkpoint. There is none at first, so a template for loading asks for none."""
        last = self.newest
        return {_KEY: [last.steps, last.peak, last.earlier_peak, last.in_a_row]} if last.steps else {}

    def set_values(self, values: Mapping[str, Any]) -> None:
        """Load the result of ``get_values``. The entry is optional.

        Raises:
            StateError: it is damaged.
        """
        if _KEY not in values:
            return
        try:
            steps, peak, earlier_peak, in_a_row = values[_KEY]
            history = pb.NormHistory(steps=steps, peak=peak, earlier_peak=earlier_peak, in_a_row=in_a_row)
            if not (steps <= MAX_PROGRESS and 0 <= peak < math.inf and 0 <= earlier_peak < math.inf):
                raise ValueError("a number is out of range")
        except (TypeError, ValueError) as error:
            raise StateError(f"the checkpoint's entry {_KEY!r} is damaged ({error}): remove it") from error
        self.update(history)


def prepare_reductions(attached: Sequence[AttachedReduction], on_spike: str) -> None:
    """Tell the reducers how to measure their gradients. Call just before the first step.

    Raises:
        UnsupportedLoopError: ``on_spike`` is "skip", and this loop cannot leave a gradient out.
    """
    reducers = [attachment for attachment in attached if isinstance(attachment, GradientReducer)]
    if on_spike == "skip" and not attached:
        raise UnsupportedLoopError(
            'on_spike = "skip" cannot see gradients that are averaged by manager.allreduce(): wrap the model in '
            'DistributedDataParallel, or set on_spike = "report"'
        )
    if on_spike == "skip" and not all(part.check_finite for part in reducers):
        raise UnsupportedLoopError(
            'on_spike = "skip" cannot be used with a GradScaler (fp16), check_finite=False or Lightning\'s manual '
            'optimization, where no gradient is left out of a step: use bf16, or set on_spike = "report"'
        )
    for reducer in reducers:
        if on_spike == "off":
            reducer.measure_norms(None)
        elif on_spike == "skip":
            reducer.measure_norms("all")
        else:
            reducer.measure_norms("sample")
