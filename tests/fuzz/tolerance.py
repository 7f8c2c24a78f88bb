"""The tolerance against plain torch, for sums in another order and rounding in the run's own types."""

from __future__ import annotations

from fuzz.features import Loop

_BY_DTYPE = {
    "float64": (1e-7, 1e-9),
    "float32": (2e-3, 2e-5),
    "bfloat16": (0.25, 5e-2),
    "float16": (0.1, 2e-2),
}
"""Relative (to a number, and to a tenth of the greatest of its part) and absolute, after hundreds of steps."""


def tolerance(loop: Loop, part: str) -> tuple[float, float]:
    """(relative, absolute) for one part of the picture."""
    if part == "options":
        return 1e-6, 1e-9
    relative, absolute = _BY_DTYPE[loop.model.dtype]
    if loop.loss.autocast:
        relative, absolute = 0.1, 2e-2
    return relative, absolute
