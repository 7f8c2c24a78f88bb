"""How an agent tells a rank to have a fault (``manager.faults``): by a pipe in the folder of their events."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

VARIABLE = "TORCHFT_PLUS_CHAOS"
"""Set by the launcher if the run has faults that are no signals. Without it a rank listens to nobody."""


def pipe_of(folder: Path, pid: int) -> Path:
    """Where the rank with this process id listens."""
    return folder / f"faults-{pid}"


def send_fault(folder: Path, pid: int, action: str, for_s: float) -> None:
    """Tell a rank, without waiting. One that has no Manager yet does not hear it."""
    with contextlib.suppress(OSError):
        descriptor = os.open(pipe_of(folder, pid), os.O_WRONLY | os.O_NONBLOCK)
        try:
            os.write(descriptor, f"{action} {for_s}\n".encode())
        finally:
            os.close(descriptor)
