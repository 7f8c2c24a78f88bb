"""Undoes what a script's per-epoch code does to registered values while its loop skips ahead.

A restarted group receives the run's schedulers and counters. Its loop then passes through the end of an epoch that the
run has left, or the start of one that the run has begun, where a ``scheduler.step()`` would be one too many.
"""

from __future__ import annotations

from collections.abc import Callable

from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.sources import OptimizerSource, ValuesSource
from torchft_plus.core.state.model.values import Json


class HeldValues:
    """A copy of the shared plain values and optimizer options. All loaders of a Manager share one."""

    def __init__(self) -> None:
        self.repeats_epoch_end = False
        """The script is running the closing code of a checkpoint's epoch, which the run may have left long ago."""
        self.snapshots: list[Callable[[], Callable[[], None]]] = []
        """For further objects to hold, a function that copies the object and returns one that restores it."""
        self.renewals: list[Callable[[], None]] = []
        """Called if an epoch's opening code ran within a step. Each renews a copy for joiners, to agree with the record."""
        self._values: dict[str, Json] = {}
        self._restores: list[Callable[[], None]] = []

    def hold(self, state: StateRegistry) -> None:
        """Remember the current values."""
        values = _values(state)
        self._restores = [snapshot() for snapshot in self.snapshots]
        self._values = values

    def restore(self, state: StateRegistry) -> None:
        """Restore the remembered values, if any."""
        now = _values(state) if self._values else {}
        if changed := {name: value for name, value in self._values.items() if now[name] != value}:
            state.apply_values(changed)
        for restore in self._restores:
            restore()

    def release(self) -> None:
        """Forget the remembered values."""
        self._values = {}
        self._restores = []


def _values(state: StateRegistry) -> dict[str, Json]:
    return {
        name: source.capture().values
        for name, source in state.sources.items()
        if source.shared and isinstance(source, OptimizerSource | ValuesSource)
    }
