"""Cleans up a training process that exits without ``Manager.shutdown``, and resets that cleanup in forked children.

On an exception, ``sys.exit`` or the end of the script, the group is abandoned before Python waits for any thread, so
that the other groups continue immediately. The process then exits with Python's own status.

Python ends daemon threads by unwinding them, and the C++ runtime aborts the process (SIGABRT) if one of them is in
native code at that moment. So our own threads are stopped first. After an unhandled exception the status is known, so
the process exits without unwinding the other threads.

After an unhandled exception, exit handlers registered after ours still run, and the script's non-daemon threads get 5
s. torch's calls that connect to a store or to gloo peers cannot be interrupted, so ``core/communicators/deadline.py`` parks
a thread that returns from one during exit. A forked child closes nothing of its parent's.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import multiprocessing
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any, NoReturn, Protocol

from lighthouse.common import exit_status
from lighthouse.common.deadlines import LOG_CLOSE_S
from lighthouse.common.event_schema import Cause
from lighthouse.common.formats import FormatError
from lighthouse.common.io_queue import flush_all
from torchft_plus.core.manager.job.bad_batches import is_blamed_on_data
from torchft_plus.core.manager.job.resuming.loading import CheckpointMismatch
from torchft_plus.core.manager.job.saves.storage_errors import StorageUnavailable
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import RegistrationError
from torchft_plus.core.process import exit_report, gloo_workers, worker_signals
from torchft_plus.core.state.errors import UnsupportedStateError

logger = logging.getLogger(__name__)

_SCRIPT_THREADS_S = 5.0
"""The wait for the script's threads after an unhandled exception. Then the rank exits."""
EXIT_EXCEPTION = 1
"""Python's own status after an unhandled exception."""
_LEAVE_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP)


class Ending(Protocol):
    """A component that must be shut down when the process exits."""

    def end(self, reason: str | None) -> None:
        """Shut down, leaving nothing for the exit to wait for. Must be repeatable and take bounded time.

        Args:
            reason: The unhandled exception in one line, or None if none is known.
        """
        ...


_living: weakref.WeakSet[Ending] = weakref.WeakSet()
"""The arguments of ``end_with_process``."""
_used = threading.Event()
"""Set once a Manager has been created in this process."""
_ended = threading.Event()
"""Set when our exit handler runs, which is after Python has waited for the script's threads."""
_sigterm: list[Callable[[int, FrameType | None], Any]] = []
"""The handler that was installed here."""
_last_acts: list[Callable[[], int]] = []
"""The argument of ``fail_at_exit``, if any."""
_last_speakers: list[Callable[[], None]] = []
"""The argument of ``say_last``, if any."""


def end_with_process(ending: Ending) -> None:
    """Call ``ending.end`` on any exit of the process that still runs Python code."""
    _used.set()
    _living.add(ending)
    gloo_workers.await_idle_at_exit()


def fail_at_exit(last_act: Callable[[], int] | None) -> None:
    """Exit with the status that ``last_act`` returns, after the script's threads and its later exit handlers.

    An unhandled exception takes precedence. None withdraws the request.
    """
    _last_acts[:] = [] if last_act is None else [last_act]


def say_last(speak: Callable[[], None]) -> None:
    """Call ``speak`` once all components have ended, unless the process ends by an exception. It replaces an earlier one."""
    _last_speakers[:] = [speak]


def handle_sigterm(handler: Callable[[int, FrameType | None], Any]) -> None:
    """Install ``handler`` for each of SIGTERM, SIGUSR1 and SIGHUP that has none. Main thread only.

    Forked children do not inherit it.
    """
    worker_signals.leave_to_parent((signal.SIGTERM, signal.SIGUSR1))
    for number in _LEAVE_SIGNALS:
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, handler)
            _sigterm[:] = [handler]


def release_sigterm() -> None:
    """Undo ``handle_sigterm``. Call only from the main thread."""
    for number in _LEAVE_SIGNALS:
        if signal.getsignal(number) in _sigterm:
            signal.signal(number, signal.SIG_DFL)
    _sigterm.clear()


def unhandled_exception() -> BaseException | None:
    """Return the exception that ends this process, once the interpreter has printed it."""
    error: object = getattr(sys, "last_exc", None) or getattr(sys, "last_value", None)
    return error if isinstance(error, BaseException) else None


def is_refusal(error: BaseException | None) -> bool:
    """Return whether ``error`` rejects the script, its settings or its checkpoint. A restart would not help."""
    return isinstance(
        error, SettingsError | RegistrationError | UnsupportedStateError | CheckpointMismatch | FormatError
    )


def status_after(error: BaseException) -> int:
    """Return the status with which a rank exits after the unhandled ``error``."""
    if isinstance(error, StorageUnavailable):
        return exit_status.TRY_AGAIN
    if is_blamed_on_data(error):
        return exit_status.BAD_DATA
    return exit_status.REFUSED if is_refusal(error) else EXIT_EXCEPTION


def report_unavailable(error: StorageUnavailable) -> None:
    """Tell the launcher that this rank ends through no fault of its program or its host."""
    exit_report.emit(
        "fatal", reason=str(error), status=exit_status.TRY_AGAIN, cause=Cause.STORAGE_UNKNOWN.value
    )


def end_managers(reason: str | None) -> None:
    """Shut down everything registered with ``end_with_process``. ``reason`` is as for ``Ending.end``."""
    for ending in list(_living):
        try:
            ending.end(reason)
        except Exception:  # the exit status must remain the script's
            logger.exception("a torchft_plus component failed to shut down")


def _end_all() -> None:
    """End all components. This is the first part of the exit, before Python waits for the script's threads."""
    error = unhandled_exception()
    reason = None if error is None else f"{type(error).__name__}: {error}".splitlines()[0][:1_000]
    if isinstance(error, StorageUnavailable):
        report_unavailable(error)
    end_managers(reason)
    if error is None and _last_speakers:
        speak = _last_speakers.pop()
        speak()
    elif error is not None and _used.is_set():
        _end_later(error)
    elif reason is not None and not isinstance(error, StorageUnavailable):
        # The script has failed before it had a Manager.
        status = exit_status.REFUSED if isinstance(error, SettingsError) else EXIT_EXCEPTION
        exit_report.report(status, reason)


def _end_later(error: BaseException) -> None:
    """Exit soon. The script's threads could keep the process alive, and so prevent its restart."""

    def watch() -> None:
        if not _ended.wait(_SCRIPT_THREADS_S):
            threads = [
                thread.name for thread in threading.enumerate() if not thread.daemon and thread.is_alive()
            ]
            logger.warning(
                "exiting after an unhandled exception, although these threads of the script are still running: %s",
                ", ".join(threads),
            )
            _exit(error)

    threading.Thread(target=watch, name="torchft_plus-end", daemon=True).start()


def _end_at_once() -> None:
    """After a failure, exit immediately: all that is left is to unwind threads and free memory."""
    _ended.set()
    error = unhandled_exception()
    if isinstance(error, SettingsError | StorageUnavailable) or (error is not None and _used.is_set()):
        _exit(error)
    for last_act in _last_acts:
        status = last_act()
        _prepare_exit()
        os._exit(status)


def _prepare_exit() -> None:
    """Do the clean-up that ``os._exit`` skips: end the daemon children, and flush all output."""
    for child in multiprocessing.active_children():
        if child.daemon:  # as multiprocessing would
            child.terminate()
    flush_all(LOG_CLOSE_S)
    logging.shutdown()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.flush()


def _exit(error: BaseException) -> NoReturn:
    _prepare_exit()
    if isinstance(error, KeyboardInterrupt):  # as Python does, so that a shell sees the signal
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    os._exit(status_after(error))


def _forked() -> None:
    """Reset this module in a forked child, such as a data loader worker, so that it leaves the parent's run alone."""
    _living.clear()
    _used.clear()
    _last_acts.clear()
    _last_speakers.clear()
    with contextlib.suppress(ValueError):  # the fork was not on the main thread
        release_sigterm()


def _install() -> None:
    os.register_at_fork(after_in_child=_forked)
    atexit.register(_end_at_once)  # among the first to be registered: runs among the last
    before_threads: Callable[[Callable[[], None]], None] | None = getattr(threading, "_register_atexit", None)
    if before_threads is not None:
        before_threads(_end_all)  # before Python waits for the threads of the script
    else:
        atexit.register(_end_all)


_install()
