"""The table at the top of the page: the main figures, computed from the results of the benchmarks.

A row has four cells: torchft_plus, torchft with its defaults, torchft tuned, plain torch. Unmeasured cells are marked.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from statistics import mean
from typing import Any

from benchmarks.harness.bench import Table
from benchmarks.harness.figures import summarize

APPENDIX = "benchmark-tables.md"
NOT_MEASURED = "not measured"
FAILED = "failed, see the details"
NOTHING = "-"
"""Marks a comparison that does not apply."""


@dataclass(frozen=True, slots=True)
class Figure:
    """A number and its uncertainty."""

    value: float
    low: float
    high: float
    text: str = ""
    """Shown in place of the number."""

    def __str__(self) -> str:
        if self.text:
            return self.text
        if self.low == self.high:
            return digits(self.value)
        return f"{digits(self.value)} [{digits(self.low)}..{digits(self.high)}]"


Cell = Figure | str


@dataclass(frozen=True, slots=True)
class Line:
    """One row of the comparison."""

    what: str
    here: Cell
    torchft: Cell
    tuned: Cell = NOTHING
    plain: Cell = NOTHING
    more_is_better: bool = False


def table(of_benches: Mapping[str, list[Line]]) -> Table:
    """The summary, from the lines of each bench."""
    header = [
        "Measurement",
        "torchft_plus",
        "torchft, defaults",
        "torchft, tuned",
        "Plain PyTorch",
        "Advantage",
        "Details",
    ]
    rows = [
        [
            line.what,
            *map(str, (line.here, line.torchft, line.tuned, line.plain)),
            ratio(line),
            f"[{bench}]({APPENDIX}#{bench})",
        ]
        for bench, lines in of_benches.items()
        for line in lines
    ]
    return "Summary", header, rows


def ratio(line: Line) -> str:
    """How many times better ``here`` is than torchft's better variant, with the widest range that the spreads allow."""
    others = [cell for cell in (line.torchft, line.tuned) if isinstance(cell, Figure)]
    if not isinstance(line.here, Figure) or not others:
        return NOTHING
    here = line.here
    best = (max if line.more_is_better else min)(others, key=lambda one: one.value)
    above, below = (here, best) if line.more_is_better else (best, here)
    if not all(math.isfinite(one) and one > 0 for one in (above.value, below.low)):
        return NOTHING
    value, low, high = above.value / below.value, above.low / below.high, above.high / below.low
    if low == high:
        return f"{digits(value)} x"
    return f"{digits(value)} x [{digits(low)}..{digits(high)}]"


def digits(value: float) -> str:
    """Three significant digits, without an exponent."""
    if not math.isfinite(value):
        return NOTHING
    if value == 0:
        return "0"
    places = min(4, max(0, 2 - math.floor(math.log10(abs(value)))))
    return f"{value:.{places}f}"


def series(values: Iterable[float | None]) -> Cell:
    """Median and its 95 % interval."""
    known = [value for value in values if value is not None and math.isfinite(value)]
    if not known:
        return NOT_MEASURED
    one = summarize(known)
    return Figure(one.median, one.median_low, one.median_high)


def exact(value: float | None, text: str = "") -> Cell:
    return NOT_MEASURED if value is None else Figure(value, value, value, text)


def mean_count(counts: Iterable[float]) -> Cell:
    value = mean(counts)
    return exact(value, f"{value:.2f}".rstrip("0").rstrip("."))


def find(entries: Iterable[Mapping[str, Any]], **wanted: Any) -> Mapping[str, Any] | None:
    fits = (one for one in entries if all(one.get(key) == value for key, value in wanted.items()))
    return next(fits, None)
