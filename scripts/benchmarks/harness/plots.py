"""Plotting helpers. Without matplotlib (``pip install '.[plots]'``) plots are skipped."""

from __future__ import annotations

import functools
import importlib.util
import sys
from pathlib import Path
from typing import Any

COLOURS = {"torchft_plus": "C0", "torchft": "C1", "torchft tuned": "C2", "plain torch": "C3"}
"""Each system has the same colour in all plots."""


@functools.cache
def available() -> bool:
    """Whether plotting works; prints a note if not."""
    if importlib.util.find_spec("matplotlib") is None:
        print("no plots: matplotlib is not installed (pip install '.[plots]')", file=sys.stderr)
        return False
    return True


def figure(width: float = 8, height: float = 4) -> Any:
    """An empty figure, sizes in hundreds of pixels. Drawn without a display.

    Raises:
        ImportError: matplotlib is missing.
    """
    from matplotlib.figure import Figure

    return Figure(figsize=(width, height), dpi=100)


def save(drawn: Any, path: Path) -> None:
    """Write it as a PNG, with reproducible bytes."""
    drawn.tight_layout()
    path.parent.mkdir(parents=True, exist_ok=True)
    drawn.savefig(path, metadata={"Software": None})


def logarithmic(axis: Any) -> None:
    """Plain numbers at the decades, and none between."""
    axis.set_major_formatter("{x:g}")
    axis.set_minor_formatter("")
