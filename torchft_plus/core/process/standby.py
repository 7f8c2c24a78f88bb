"""A standby rank, which is started in advance and takes over when its group dies (docs/reference/restart-rules.md).

The launcher sets ``TORCHFT_PLUS_STANDBY`` and passes a socket as standard input. The rank sends ``READY`` on it, and waits for
``TAKE_OVER``. Nothing here imports torch.

If all groups die, the standbys exit, and new processes load the newest checkpoint.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading

from lighthouse.common import exit_status
from torchft_plus.core.process import loaded_program
from torchft_plus.core.process.checkpoint_backup import backup_of_run

logger = logging.getLogger(__name__)

VARIABLE = "TORCHFT_PLUS_STANDBY"
"""``launch.standby_memory``: "full" or "none"."""
SURVIVOR_VARIABLE = "TORCHFT_PLUS_SURVIVOR"
"""With ``launch.restart = "rank"``, the same socket delivers the next incarnation's variables (``manager.surviving_rank``)."""
READY = b"ready"
TAKE_OVER = b"go"
ORDER_BYTES = 1 << 16

_taken_over = threading.Event()


def was_one() -> bool:
    """Return whether this process started as a standby. Its model may be weeks old, so it must fetch the state."""
    return bool(os.environ.get(VARIABLE))


def is_waiting() -> bool:
    """Return whether this process is a standby that has not taken over yet."""
    return was_one() and not _taken_over.is_set()


def wait_before_building() -> None:
    """Call ``wait`` if this standby must not allocate device memory before it takes over."""
    loaded_program.note_modules()
    if os.environ.get(VARIABLE) == "none":
        wait()


def wait() -> None:
    """Block until this standby is promoted. In any other process, return at once.

    There is no deadline, since the predecessor may run for weeks. If the launcher exits, so does this process.
    """
    if not is_waiting():
        return
    if os.environ.get("RANK") == "0":
        threading.Thread(target=_close_backup, name="storage-reader", daemon=True).start()
    with contextlib.suppress(OSError):  # The launcher stops reading once it has sent TAKE_OVER.
        os.write(0, READY)
    try:
        order = os.read(0, len(TAKE_OVER))
    except OSError:
        order = b""
    if order != TAKE_OVER:
        exit_status.end_now(
            "this standby has lost its launcher: a wrapper script must pass its standard input on to the program"
        )
    with open(os.devnull, "rb") as empty:
        os.dup2(empty.fileno(), 0)
    _taken_over.set()


def _close_backup() -> None:
    """Remove this incarnation's links from the checkpoint backup.

    The links of a standby's start would otherwise keep all later checkpoints on the disk.
    """
    if (backup := backup_of_run()) is not None:
        with contextlib.suppress(OSError):
            damage = backup.close(os.environ["TORCHFT_PLUS_INCARNATION"])
            for fields in damage.warnings():
                logger.warning("%s", fields["text"])
            backup.report_later(damage)
