"""The ``Reduction`` of a semi-synchronous step: the gradient reducer of the fragment whose turn it is."""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

import torch

from torchft_plus.core.communicators.base import Communicator
from torchft_plus.core.reduce.launch_gate import LaunchGate
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.reduce.reduction import AttachedReduction, Posted


class FragmentReduction:
    """One gradient reducer per fragment; a step reduces one of them.

    With ``reduce_after_backward = "always"``, a delayed sync waits for the end of its window if the inner steps have
    collectives.

    Args:
        reducers: the reducer of each fragment's pseudo-gradients.
        turn: returns the index of the fragment for the step after the last committed one.
        gates: for each fragment, whether it may be reduced during inner steps.
    """

    def __init__(
        self, reducers: Sequence[GradientReducer], turn: Callable[[], int], gates: Sequence[LaunchGate]
    ) -> None:
        self._reducers = list(reducers)
        self._turn = turn
        self._gates = dict(zip(reducers, gates, strict=True))
        # The reducer of the running step. Only ``begin`` changes it.
        self._current = self._reducers[0]
        # The communicator of the last ``post``.
        self._posted_on: Communicator | None = None
        # True from ``launch`` until ``write_back`` or ``discard``. ``_norm`` is valid only meanwhile.
        self._launched = False
        self._weight = 1.0
        self._norm = 0.0
        # The number of elements in each fragment, and at least 1.
        self._sizes = [
            sum(parameter.numel() for _, parameter in part.held_parameters()) or 1 for part in reducers
        ]

    def launch(self, norm: float) -> None:
        """Allow posting, now that this step's pseudo-gradient is computed.

        Its ``norm`` is scaled to the size of the whole model, because the fragments share one history of norms.
        """
        self._launched = True
        self._norm = norm * math.sqrt(sum(self._sizes) / self._sizes[self._turn()])
        self._gates[self._current].learn()

    def may_post_early(self, communicator: Communicator) -> bool:
        """Return whether the fragment may be posted although inner steps follow."""
        return self._gates[self._current].is_open(communicator)

    def await_launches(self) -> None:
        """See ``LaunchGate``. Call before the next inner step."""
        self._gates[self._current].await_launches()

    def memory_bytes(self) -> dict[str, int]:
        """See ``AttachedReduction``."""
        rows: Counter[str] = Counter()
        sizes = [
            sum(local_part(parameter.detach()).nbytes for _, parameter in part.held_parameters())
            for part in self._reducers
        ]
        for reducer in self._reducers:
            rows.update(reducer.memory_bytes())
        rows["device, always: the global copy, and as much again for an outer momentum"] = sum(sizes)
        rows["device, within a sync: the pseudo-gradient of a fragment"] = max(sizes)
        return rows

    # --- Reduction -----------------------------------------------------------------------------------------------

    def digest(self) -> str:
        """Return a digest of all fragments' layouts."""
        parts = [reducer.digest() for reducer in self._reducers]
        return hashlib.sha256(" ".join(parts).encode()).hexdigest()[:16]

    def set_scale(self, exponent: int) -> None:
        """See ``Reduction``."""
        for reducer in self._reducers:
            reducer.set_scale(exponent)

    def begin(self, communicator: Communicator | None, weight: float) -> None:
        """Begin to reduce the fragment whose turn it is. This is called again once the weight is known."""
        self._current = self._reducers[self._turn()]
        self._weight = weight
        self._current.begin(communicator, weight)
        self._gates[self._current].watch()

    def post(self, communicator: Communicator) -> Posted:
        """See ``Reduction``."""
        self._posted_on = communicator
        return replace(self._current.post(communicator), norm=self._norm if self._launched else 0.0)

    def reweigh(self, weight: float) -> None:
        """See ``GradientReducer``."""
        self._weight = weight
        self._current.reweigh(weight)

    def retry(self) -> None:
        """See ``Reduction``."""
        self._current.retry()

    def write_back(self, total_weight: float) -> None:
        """See ``Reduction``. The averages are written to ``.grad`` of the global copy."""
        self._launched = False
        self._current.write_back(total_weight)
        self._gates[self._current].committed(self._posted_on)

    def discard(self) -> None:
        """See ``Reduction``."""
        self._launched = False
        self._current.discard()

    def has_posted(self) -> bool:
        """See ``Reduction``."""
        return self._current.has_posted()

    # --- AttachedReduction ---------------------------------------------------------------------------------------

    def follow(self, predecessor: AttachedReduction) -> None:
        """See ``AttachedReduction``."""
        for reducer in self._reducers:
            reducer.follow(predecessor)

    def is_posted(self) -> bool:
        """See ``AttachedReduction``."""
        return self._current.is_posted()

    def may_post(self) -> bool:
        """Return True once the pseudo-gradient is computed, or if this group contributes none. Within a window there is none."""
        return self._launched or self._weight == 0

    def has_inputs(self) -> bool:
        """See ``AttachedReduction``. A pseudo-gradient is computed all at once."""
        return self._launched

    def inputs_changed(self) -> None:
        """See ``AttachedReduction``."""
        self._current.inputs_changed()

    def held_parameters(self) -> Sequence[tuple[str, torch.Tensor]]:
        """Return the same parameters as ``reduced_parameters``."""
        return self.reduced_parameters()

    def reduced_parameters(self) -> Sequence[tuple[str, torch.Tensor]]:
        """Return the names and tensors of the global copies."""
        return [named for reducer in self._reducers for named in reducer.reduced_parameters()]

    def kept_buffers(self) -> list[torch.Tensor]:
        """Return no buffers: persistent buffers stay local to each group."""
        return []

    def buffers_at_boundary(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """See ``AttachedReduction``."""
        return []

    def reduced_buffers(self) -> list[torch.Tensor]:
        """See ``AttachedReduction``."""
        return []

    def caught_up(self) -> None:
        """Drop the error-feedback residuals, which belong to the state that was replaced."""
        for reducer in self._reducers:
            reducer.caught_up()
