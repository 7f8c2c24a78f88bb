"""CPU load from other processes during a measurement (Linux)."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def busy_s() -> float:
    """Total CPU seconds since boot, excluding idle time and I/O wait."""
    fields = [int(word) for word in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]]
    idle, iowait = fields[3], fields[4]
    return (sum(fields) - idle - iowait) / _TICKS_PER_S


def process_s(pid: int) -> float:
    """CPU seconds of a process, including all threads and reaped children."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / _TICKS_PER_S


def own_s(pids: list[int]) -> float:
    """CPU seconds of this process and ``pids``, some of which may have exited."""
    total_s = 0.0
    for pid in [*pids, os.getpid()]:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            total_s += process_s(pid)
    return total_s


def page_faults(pids: list[int]) -> int:
    """Minor page faults of ``pids``, some of which may have exited."""
    total = 0
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            total += int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[7])
    return total


class OtherLoad:
    """Measures the CPU use, since creation, of all processes but ``own`` and this one.

    Args:
        own: process ids whose load is part of the measurement; they must live until ``cores`` is called.
    """

    def __init__(self, own: list[int]) -> None:
        self._own = own
        self._start, self._busy = time.monotonic(), busy_s() - own_s(own)

    def cores(self) -> float:
        """Mean cores used by others."""
        return max(0.0, (busy_s() - own_s(self._own) - self._busy) / (time.monotonic() - self._start))
