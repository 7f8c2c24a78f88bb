"""The injected faults ``hang`` and ``hang_gil``, which stop the training thread for good (docs/fault-injection.md)."""

from __future__ import annotations

import ctypes
import time
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Hang:
    """Makes the training thread hang when it next begins to compute."""

    holds_gil: bool

    def next_phase(self, phase: str | None) -> None:
        """Never return if ``phase`` is "compute"."""
        if phase == "compute":
            _injected_hang(self.holds_gil)


def _injected_hang(holds_gil: bool) -> None:
    while True:
        if holds_gil:
            ctypes.PyDLL(None).pause()
        else:
            time.sleep(0.1)
