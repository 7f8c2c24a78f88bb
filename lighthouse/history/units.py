"""Formats numbers and lists for display. An unknown value is shown as a dash. Pure."""

from __future__ import annotations

import time
from collections.abc import Sequence

_TIMES = (("d", 86_400, 172_800), ("h", 3_600, 7_200), ("min", 60, 120))


def duration(seconds: float | None) -> str:
    """Format as "0.125 s", "12.5 s", "3.2 min", "5.0 h" or "2.1 d"."""
    if seconds is None:
        return "-"
    unit, size = next(((unit, size) for unit, size, least in _TIMES if seconds >= least), ("s", 1))
    return f"{seconds / size:.{3 if seconds < 10 else 1}f} {unit}"


def time_of_day(unix_s: float) -> str:
    """Format as "2027-01-10 14:05:09 CET", in this machine's zone."""
    try:
        return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(unix_s))
    except (OverflowError, OSError, ValueError):  # A damaged log can hold any number.
        return "-"


def percent(share: float | None) -> str:
    """Format as "98.2 %"."""
    return "-" if share is None else f"{100 * share:.1f} %"


def number(value: float | None) -> str:
    """Format with four significant digits, or from 1,000 as an integer with commas."""
    return "-" if value is None else f"{value:.4g}" if abs(value) < 1_000 else f"{value:,.0f}"


def transfer(size_bytes: float, seconds: float) -> str:
    """Format as "37.0 MB, 44 MB/s". Below one megabyte the speed is meaningless, and is omitted."""
    if size_bytes < 1e6:
        return f"{size_bytes / 1e3:.1f} kB"
    return f"{size_bytes / 1e6:.1f} MB" + (f", {size_bytes / seconds / 1e6:.0f} MB/s" if seconds > 0 else "")


def count_of(count: int, noun: str, plural: str = "") -> str:
    """Format as "1 group" or "2 groups". ``plural`` is for a noun that does not just add an "s"."""
    return f"{count} {noun if count == 1 else plural or noun + 's'}"


def first_few(names: Sequence[object], most: int = 4) -> str:
    """Format as "a, b, c, d and 2 more"."""
    return ", ".join(map(str, names[:most])) + (f" and {len(names) - most} more" if len(names) > most else "")
