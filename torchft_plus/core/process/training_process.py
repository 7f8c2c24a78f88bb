"""Ties the process that trains to its rank, which may be an ancestor: many training CLIs start a second Python."""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import select
import signal
import socket
import sys
import threading

from lighthouse.common import exit_status
from torchft_plus.core.process import exit_report
from torchft_plus.core.process.pidfd import open_pidfd


@functools.cache
def claim_rank() -> socket.socket:
    """Make this process the one that trains for its rank, for as long as the returned socket is open.

    Exits if another process of the rank does so already.
    """
    rank = os.getsid(0)  # The launcher starts each rank in a session of its own.
    exit_report.report_as_rank()
    claim = socket.socket(socket.AF_UNIX)
    try:
        claim.bind(f"\0torchft-plus-{os.environ.get('TORCHFT_PLUS_INCARNATION')}-{rank}")
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        refuse_command(
            "the command starts several training processes in one rank: make it start one, and set their number with"
            " --ranks-per-replica"
        )
    if rank != os.getpid():
        with contextlib.suppress(OSError):
            threading.Thread(target=_end_with, args=(open_pidfd(rank),), name="rank", daemon=True).start()
    return claim


def _end_with(pidfd: int) -> None:
    """Kill this process once the one behind ``pidfd`` has ended.

    If the launcher dies, the kernel kills only the rank's first process.
    """
    poller = select.poll()
    poller.register(pidfd, select.POLLIN)
    poller.poll()
    os.kill(os.getpid(), signal.SIGKILL)


def refuse_command(reason: str) -> None:
    """Exit, and tell the launcher that a restart cannot help."""
    exit_report.report_as_rank()
    exit_report.report(exit_status.REFUSED, reason)
    exit_status.end_now(reason, exit_status.REFUSED)


def announce(text: str) -> None:
    """Write to the rank's log. The command may have turned logging off."""
    print(f"torchft-plus: {text} (--patch-trainers)", file=sys.stderr, flush=True)
