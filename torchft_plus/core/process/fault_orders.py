"""How an agent makes a rank inject a fault (``manager.injected.faults``): through a named pipe in the events folder."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from lighthouse.common.io_queue import IoQueue

VARIABLE = "TORCHFT_PLUS_CHAOS"
"""Set by the launcher if the run injects faults other than signals. Without it, a rank opens no pipe."""
_io_queue = IoQueue("fault sender")


def pipe_of(folder: Path, pid: int) -> Path:
    """Return the pipe on which the rank with this process id listens."""
    return folder / f"faults-{pid}"


def rank_pid() -> int:
    """Return the process id by which the agent knows this rank. A wrapper may have started this process."""
    return os.getsid(0) if os.environ.get("TORCHFT_PLUS_LAUNCHED") else os.getpid()


def send_fault(folder: Path, pid: int, action: str, for_s: float, factor: float = 0.0) -> None:
    """Send a fault to a rank without blocking. A rank that has no Manager yet misses it."""
    _io_queue.submit(lambda: _write(pipe_of(folder, pid), f"{action} {for_s} {factor}\n"))


def _write(pipe: Path, order: str) -> None:
    with contextlib.suppress(OSError):
        descriptor = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)
        try:
            os.write(descriptor, order.encode())
        finally:
            os.close(descriptor)
