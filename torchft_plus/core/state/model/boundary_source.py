"""State that the script's code may change in the middle of a step, such as a callback's count of batches."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from torchft_plus.core.state.errors import ModifiedInStepError
from torchft_plus.core.state.model.movement import Kind, Movement
from torchft_plus.core.state.model.sources import Captured, StateDictSource


class BoundarySource(StateDictSource):
    """A state dict that may differ between the groups, and is sent as it was when the step began.

    A joiner may ask for the state when its donor has computed most of a step, and then runs that step's code itself.
    Plain values are therefore copied when each step begins. Tensors may be as large as the model, so each is copied
    only once it has been seen to change within a step.
    """

    change = ""

    def __init__(self, name: str, save: Callable[[], object], load: Callable[[Any], object]) -> None:
        super().__init__(name, save, load, changes_in_forward=False, shared=False, local=tuple)
        self._kept: Captured | None = None
        """The state at the start of the running step. None from the optimizer's step until the next step begins."""
        self._movement = Movement(self)

    def capture_boundary(self) -> Captured:
        if self._kept is None:
            return self.capture()
        if moved := self._movement.moved_within_step():
            raise ModifiedInStepError(f"tensor {min(moved)!r} was changed within the step for the first time")
        return self._kept

    def step_begins(self) -> None:
        """See ``Copied``."""
        kept = self.capture()
        self._kept = kept
        for name in self._movement.within_step & kept.entries.keys():
            kept.copy_tensor(name)
        self._movement.begin(catching_up=False, replayed=False)

    def step_ends(self) -> None:
        """See ``Copied``."""
        if self._kept is not None:
            self._movement.moved_within_step()
        self._kept = None

    def has_changed(self) -> bool:
        """See ``Copied``. Only changes of shared state prevent a replay."""
        return False

    def names(self) -> Sequence[tuple[str, Kind]]:
        """See ``Watchlist``."""
        return [(name, Kind.CONSTANT) for name in (self._kept or Captured()).entries]

    def tensors(self) -> list[torch.Tensor]:
        """See ``Watchlist``."""
        return [entry.local for entry in (self._kept or Captured()).entries.values()]
