"""Measures, from /proc, how much data processes have moved and whether they are stopped. Linux only."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple


class Measurement(NamedTuple):
    """The state of some processes."""

    moved_bytes: int
    is_stopped: bool


def measure(leaders: Collection[int]) -> Measurement:
    """Return the bytes that these processes and the others in their sessions have read and written so far.

    The count includes files on any file system, also mapped ones, and TLS connections. It lacks what ``send`` and ``recv``
    move, so heartbeats hardly show in it. ``is_stopped`` means that a signal has stopped one of ``leaders``.
    """
    moved_bytes, is_stopped = 0, False
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(
            OSError, KeyError, ValueError
        ):  # It has exited, or the kernel does not count.
            if os.getsid(int(pid)) not in leaders:
                continue
            state = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0]
            is_stopped |= state == b"T" and int(pid) in leaders
            lines = (line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
            counts = {name: int(value) for name, value in lines}
            moved_bytes += counts["rchar"] + counts["wchar"] + counts["read_bytes"] + counts["write_bytes"]
    return Measurement(moved_bytes, is_stopped)
