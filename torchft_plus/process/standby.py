"""A rank that was started beforehand, to take over when the present life of its group dies (docs/operations.md).

Its launcher sets ``TORCHFT_PLUS_STANDBY``, and makes its standard input a socket. There the rank says ``READY``, and waits for
``TAKE_OVER``. Nothing here imports torch.
"""

from __future__ import annotations

import contextlib
import os
import threading

from lighthouse.common import exit_status

VARIABLE = "TORCHFT_PLUS_STANDBY"
"""``launch.standby_memory``: "full" or "none"."""
SURVIVOR_VARIABLE = "TORCHFT_PLUS_SURVIVOR"
"""With ``launch.restart = "rank"`` the same socket brings the variables of the next life (``manager.survivor``)."""
READY, TAKE_OVER = b"ready", b"go"
ORDER_BYTES = 1 << 16

_taken_over = threading.Event()


def was_one() -> bool:
    """True if this process was started as a standby. What it has built or loaded may be weeks old, so it holds no state."""
    return bool(os.environ.get(VARIABLE))


def is_waiting() -> bool:
    """True while the place of this process is still that of its predecessor."""
    return was_one() and not _taken_over.is_set()


def wait_before_building() -> None:
    """``wait``, if this standby is to take no memory of its device."""
    if os.environ.get(VARIABLE) == "none":
        wait()


def wait() -> None:
    """Block until this process is to take over; any other process returns at once.

    The wait has no deadline, since a predecessor may live for weeks. It ends with the launcher, and so does the process.
    """
    if not is_waiting():
        return
    with contextlib.suppress(OSError):  # A launcher that has given its order already no longer listens.
        os.write(0, READY)
    try:
        order = os.read(0, len(TAKE_OVER))
    except OSError:
        order = b""
    if order != TAKE_OVER:
        exit_status.end_now(
            "this standby has lost its launcher: a wrapper must pass the standard input on to it"
        )
    with open(os.devnull, "rb") as empty:
        os.dup2(empty.fileno(), 0)
    _taken_over.set()
