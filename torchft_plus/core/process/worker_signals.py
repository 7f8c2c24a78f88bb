"""Keeps a rank's loader workers and checkpoint process alive when a scheduler signals every process of the job.

torch raises an error in the rank as soon as one of them dies, which would cut its last step and its save short.

Such a process blocks the signals, and a thread ends it if one of them comes from its rank. A spawned process inherits the
mask, so it is also safe while it imports its modules. A fork server inherits it too, because its workers exit when it dies.
"""

from __future__ import annotations

import functools
import multiprocessing
import os
import signal
import subprocess
import threading
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing import resource_tracker
from multiprocessing.process import BaseProcess
from typing import Any

from torch.utils.data._utils import signal_handling

_PROTECTED = ("_worker_loop", "_AsyncCheckpointProcess._checkpointing_subprocess")
"""The functions that the workers of torch and torchdata run, and that of ``torch.distributed.checkpoint``'s process."""


@dataclass(frozen=True)
class _CallInChild:
    """As an attribute of a ``Process``, this calls a function when the child unpickles that object."""

    function: Callable[..., object]
    arguments: tuple[object, ...]

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return self.function, self.arguments


@functools.cache
def leave_to_parent(numbers: Collection[int]) -> None:
    """Make the workers that this process starts from now on obey these signals only if this process has sent them."""
    _protect_forked(numbers)
    _protect_spawned(numbers)


def _protect_forked(numbers: Collection[int]) -> None:
    set_handlers = getattr(signal_handling, "_set_worker_signal_handlers", None)
    if set_handlers is None:
        return

    def set_and_block() -> None:
        set_handlers()
        _obey_only(os.getppid(), numbers)

    signal_handling._set_worker_signal_handlers = set_and_block  # pyright: ignore[reportPrivateUsage]


def _protect_spawned(numbers: Collection[int]) -> None:
    start = BaseProcess.start

    @functools.wraps(start)
    def start_blocked(self: BaseProcess) -> None:
        method = getattr(self, "_start_method", None) or multiprocessing.get_start_method()
        target = getattr(self, "_target", None)
        is_torchs = str(getattr(target, "__module__", "")).startswith(("torch.", "torchdata."))
        if method != "fork" and is_torchs and getattr(target, "__qualname__", "") in _PROTECTED:
            call = _CallInChild(_obey_only, (os.getpid(), numbers))
        elif method == "forkserver":  # The script's other processes must not keep the server's mask.
            call = _CallInChild(signal.pthread_sigmask, (signal.SIG_UNBLOCK, numbers))
        else:
            start(self)
            return
        vars(self)["_torchft_plus_signals"] = call
        with _masked(signal.SIG_BLOCK, numbers):
            resource_tracker.ensure_running()  # Its start would unblock SIGTERM in the next block.
        with _masked(signal.SIG_BLOCK, numbers):
            start(self)

    BaseProcess.start = start_blocked


@contextmanager
def _masked(how: int, numbers: Collection[int]) -> Generator[None]:
    mask = signal.pthread_sigmask(how, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _obey_only(rank_pid: int, numbers: Collection[int]) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    _unblock_in_subprocesses(numbers)
    threading.Thread(target=_await_rank, args=[rank_pid, numbers], name="signals", daemon=True).start()


def _unblock_in_subprocesses(numbers: Collection[int]) -> None:
    """A program that the dataset starts would inherit the mask, and could not be terminated."""
    start = subprocess.Popen.__init__

    @functools.wraps(start)
    def start_unblocked(*args: Any, **kwargs: Any) -> None:
        with _masked(signal.SIG_UNBLOCK, numbers):
            start(*args, **kwargs)

    subprocess.Popen.__init__ = start_unblocked


def _await_rank(rank_pid: int, numbers: Collection[int]) -> None:
    while signal.sigwaitinfo(numbers).si_pid != rank_pid:
        pass
    os._exit(0)  # This is what torch's own handler does when the loader shuts a worker down.
