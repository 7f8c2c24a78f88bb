"""Sends signals for the tests and for the benchmarks, which run without pytest."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Sequence


def kill(pids: Sequence[int], number: int = signal.SIGKILL) -> float:
    """Send the signal, and return the time just before that."""
    before = time.time()
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
    return before
