"""Keeps a rank's ``DataLoader`` workers alive when a scheduler signals every process of the job.

torch raises an error in the rank as soon as a worker dies, which would cut its last step and its save short.
"""

from __future__ import annotations

import functools
import os
import signal
import subprocess
import threading
from collections.abc import Collection
from typing import Any

from torch.utils.data._utils import signal_handling


@functools.cache
def leave_to_parent(numbers: Collection[int]) -> None:
    """Make the workers that this process forks from now on obey these signals only if this process has sent them."""
    set_handlers = getattr(signal_handling, "_set_worker_signal_handlers", None)
    if set_handlers is None:
        return

    def set_and_block() -> None:
        set_handlers()
        signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
        _unblock_in_subprocesses(numbers)
        threading.Thread(target=_await_parent, args=[numbers], name="signals", daemon=True).start()

    signal_handling._set_worker_signal_handlers = set_and_block  # pyright: ignore[reportPrivateUsage]


def _unblock_in_subprocesses(numbers: Collection[int]) -> None:
    """A program that the dataset starts would inherit the mask, and could not be terminated."""
    start = subprocess.Popen.__init__

    @functools.wraps(start)
    def start_unblocked(*args: Any, **kwargs: Any) -> None:
        mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
        try:
            start(*args, **kwargs)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    subprocess.Popen.__init__ = start_unblocked


def _await_parent(numbers: Collection[int]) -> None:
    while signal.sigwaitinfo(numbers).si_pid != os.getppid():
        pass
    os._exit(0)  # This is what torch's own handler does when the loader shuts a worker down.
