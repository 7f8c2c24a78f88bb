"""Drops features of a loop as long as it still deviates."""

from __future__ import annotations

import time
from collections.abc import Callable

from fuzz.draw import conflict
from fuzz.features import Loop, LoopOutcome


def minimised(loop: Loop, play: Callable[[Loop], LoopOutcome], limit_s: float) -> Loop:
    """Greedy: each feature in turn is dropped permanently if the loop deviates without it (tried twice: kills are
    timed)."""
    end = time.monotonic() + limit_s
    for name in ["faults", *(text.partition("=")[0] for text in loop.names())]:
        candidate = loop.having(faults=loop.faults[:1]) if name == "faults" else loop.without(name)
        if candidate == loop or conflict(candidate) is not None:
            continue
        for _ in range(2):
            if time.monotonic() > end:
                return loop
            if play(candidate).kind == "deviation":
                loop = candidate
                break
    return loop
