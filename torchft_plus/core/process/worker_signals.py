"""Keeps a rank's loader workers and checkpoint process alive when a scheduler signals every process of the job.

torch raises an error in the rank as soon as one of them dies, which would cut its last step and its save short.

Such a process blocks the signals, and a thread ends it if one of them comes from its rank. A spawned process inherits the
mask, so it is also safe while it imports its modules. A fork server inherits it too, because its workers exit when it dies.
A worker that is not forked also ends when its rank does.

The kernel merges a signal with an equal one that is still pending, and keeps only the first sender. So ``terminate`` also
sets a flag in shared memory before it signals, and the thread reads that flag after every signal.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import multiprocessing
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing import forkserver, popen_fork, resource_tracker
from multiprocessing.process import BaseProcess
from typing import Any

from torch.utils.data._utils import signal_handling

_WORKER = "_worker_loop"
"""The function that the workers of torch and torchdata run."""
_CHECKPOINTER = "_AsyncCheckpointProcess._checkpointing_subprocess"
"""That of ``torch.distributed.checkpoint``'s process. It finishes a save even if its rank has died."""
_BOOTSTRAP_POLL_S = 0.1
type _Flag = mmap.mmap | ctypes.Array[ctypes.c_ubyte]
"""One byte that a rank shares with a child. It is 1 once the rank has terminated that child."""
_FLAG = "_torchft_plus_terminated"
"""The attribute that holds it: of the ``Popen`` in the rank, and of the ``Process`` in a forked child."""


@dataclass(frozen=True)
class CallInChild:
    """As an attribute of a ``Process``, this calls a function when the child unpickles that object."""

    function: Callable[..., object]
    arguments: tuple[object, ...]

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return self.function, self.arguments


@functools.cache
def leave_to_parent(numbers: Collection[int]) -> None:
    """Make the workers that this process starts from now on obey these signals only if this process has sent them."""
    _protect_forked(numbers)
    _wrap_start(numbers)
    _wrap_terminate()
    _retire_fork_server()


def _retire_fork_server() -> None:
    """Make the next process start a new fork server, because one that is running already lacks the mask.

    The old one exits after its last child. ``multiprocessing`` removes its socket at exit.
    """
    server: Any = getattr(forkserver, "_forkserver", None)
    if getattr(server, "_forkserver_pid", None) is None:
        return
    with server._lock:
        os.close(server._forkserver_alive_fd)
        server._forkserver_alive_fd = None
        server._forkserver_address = None
        server._forkserver_pid = None


def _protect_forked(numbers: Collection[int]) -> None:
    set_handlers = getattr(signal_handling, "_set_worker_signal_handlers", None)
    if set_handlers is None:
        return

    def set_and_block() -> None:
        set_handlers()
        terminated = getattr(multiprocessing.current_process(), _FLAG, None)
        _obey_only(os.getppid(), numbers, terminated)

    signal_handling._set_worker_signal_handlers = set_and_block  # pyright: ignore[reportPrivateUsage]


def _wrap_start(numbers: Collection[int]) -> None:
    start = BaseProcess.start

    def start_blocked(process: BaseProcess, call: CallInChild) -> None:
        vars(process)["_torchft_plus_signals"] = call
        with _masked(signal.SIG_BLOCK, numbers):
            resource_tracker.ensure_running()  # Its start would unblock SIGTERM in the next block.
        with _masked(signal.SIG_BLOCK, numbers):
            start(process)

    @functools.wraps(start)
    def start_protected(self: BaseProcess) -> None:
        method = getattr(self, "_start_method", None) or multiprocessing.get_start_method()
        target = getattr(self, "_target", None)
        is_torchs = str(getattr(target, "__module__", "")).startswith(("torch.", "torchdata."))
        function = getattr(target, "__qualname__", "")
        terminated: _Flag | None = None
        if method == "fork":  # Any fork may turn out to be a worker, because libraries wrap torch's function.
            terminated = mmap.mmap(-1, 1)
            vars(self)[_FLAG] = terminated
            start(self)
        elif is_torchs and function in (_WORKER, _CHECKPOINTER):
            terminated = multiprocessing.RawArray(ctypes.c_ubyte, 1)
            protect = _protect_spawned_worker if function == _WORKER else _obey_only
            start_blocked(self, CallInChild(protect, (os.getpid(), numbers, terminated)))
        elif method == "forkserver":  # The script's other processes must not keep the server's mask.
            start_blocked(self, CallInChild(signal.pthread_sigmask, (signal.SIG_UNBLOCK, numbers)))
        else:
            start(self)
        if isinstance(popen := getattr(self, "_popen", None), popen_fork.Popen):
            vars(popen)[_FLAG] = terminated

    BaseProcess.start = start_protected


def _wrap_terminate() -> None:
    """All start methods use this class. At exit, ``multiprocessing`` calls it without ``Process.terminate``."""
    terminate = popen_fork.Popen.terminate

    @functools.wraps(terminate)
    def flag_and_terminate(self: popen_fork.Popen) -> None:
        terminated: _Flag | None = getattr(self, _FLAG, None)
        if terminated is not None:
            terminated[0] = 1
        terminate(self)

    popen_fork.Popen.terminate = flag_and_terminate


@contextmanager
def _masked(how: int, numbers: Collection[int]) -> Generator[None]:
    mask = signal.pthread_sigmask(how, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _obey_only(rank_pid: int, numbers: Collection[int], terminated: _Flag | None) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    _unblock_in_subprocesses(numbers)
    arguments = (rank_pid, numbers, terminated)
    threading.Thread(target=_await_rank, args=arguments, name="signals", daemon=True).start()


def _protect_spawned_worker(rank_pid: int, numbers: Collection[int], terminated: _Flag | None) -> None:
    _obey_only(rank_pid, numbers, terminated)
    threading.Thread(target=_end_with_rank, name="rank's end", daemon=True).start()


def _end_with_rank() -> None:
    """torch's watchdog only sees a change of the parent, which may be a fork server that lives as long as its workers."""
    while (rank := multiprocessing.parent_process()) is None:  # It is set after the unpickling.
        time.sleep(_BOOTSTRAP_POLL_S)
    rank.join()
    os._exit(0)


def _unblock_in_subprocesses(numbers: Collection[int]) -> None:
    """Unblock these signals while a subprocess is started.

    A program that the dataset starts would inherit the mask, and could not be terminated.
    """
    start = subprocess.Popen.__init__

    @functools.wraps(start)
    def start_unblocked(*args: Any, **kwargs: Any) -> None:
        with _masked(signal.SIG_UNBLOCK, numbers):
            start(*args, **kwargs)

    subprocess.Popen.__init__ = start_unblocked


def _await_rank(rank_pid: int, numbers: Collection[int], terminated: _Flag | None) -> None:
    while signal.sigwaitinfo(numbers).si_pid != rank_pid:
        if terminated is not None and terminated[0]:
            break
    os._exit(0)  # This is what torch's own handler does when the loader shuts a worker down.
