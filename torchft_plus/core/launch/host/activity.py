"""Measures, from /proc, how much data processes have moved and whether they are stopped. Linux only."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

_FLAGS = 6
_PF_FORKNOEXEC = 0x40
"""The position after the command name in /proc/PID/stat (proc(5): field 9), and one of its bits."""
BACKGROUND_DISCOUNT = 256
"""What other threads than the trainer's read counts this many times less, because collectors of metrics never stop reading."""


class Measurement(NamedTuple):
    """The state of some processes."""

    moved_bytes: int
    is_stopped: bool


def measure(leaders: Collection[int], trainers: Collection[int]) -> Measurement:
    """Return the bytes that these processes and the others in their sessions have read and written so far.

    The count includes files on any file system, also mapped ones, and TLS connections. It lacks what ``send`` and ``recv``
    move, so heartbeats hardly show in it. ``is_stopped`` means that a signal has stopped one of ``trainers`` or ``leaders``.
    The main threads of these processes and of their loader workers count in full, and all others with ``BACKGROUND_DISCOUNT``.
    """
    moved_bytes = 0
    is_stopped = False
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(
            OSError, KeyError, ValueError
        ):  # It has exited, or the kernel does not count.
            if os.getsid(int(pid)) not in leaders:
                continue
            state = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0]
            is_rank = int(pid) in leaders or int(pid) in trainers
            is_stopped |= state == b"T" and is_rank
            written_bytes, other_bytes = _counts(f"/proc/{pid}/io")
            moved_bytes += written_bytes + other_bytes // BACKGROUND_DISCOUNT
            if is_rank or _is_loader_worker(pid):
                moved_bytes += _counts(f"/proc/{pid}/task/{pid}/io")[1]
    return Measurement(moved_bytes, is_stopped)


def _is_loader_worker(pid: str) -> bool:
    """Recognise torch's workers by their name, and others, such as torchdata's, as forks that have run no other program."""
    name, _, fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")
    return name.endswith(b"(pt_data_worker") or bool(int(fields.split()[_FLAGS]) & _PF_FORKNOEXEC)


def _counts(path: str) -> tuple[int, int]:
    """Return the bytes that were written, and those that were read or paged."""
    lines = (line.split(": ") for line in Path(path).read_text().splitlines())
    counts = {name: int(value) for name, value in lines}
    return counts["wchar"], counts["rchar"] + counts["read_bytes"] + counts["write_bytes"]
