"""Runs library calls that may never return, each on its own thread and with a timeout."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import logging
import os
import threading
import time
import weakref
from collections.abc import Callable

logger = logging.getLogger(__name__)

_ABANDONED_CALLS_S = 0.2
"""The wait for abandoned library calls, at exit."""


_POLL_S = 0.01
_DESTRUCTORS_S = 300
"""The wait for C++ destructors after Python has ended, if an abandoned library call is still blocked. Then SIGALRM ends the
process.
"""
_abandoned: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
os.register_at_fork(after_in_child=_abandoned.clear)


class DeadlineExceeded(RuntimeError):
    """The call did not return in time. Its thread keeps running."""


class Cancelled(RuntimeError):
    """The caller no longer wants the result."""


class _Call[Result]:
    """One call on a daemon thread, which ends with the call (or the process)."""

    def __init__(self, function: Callable[[], Result], discard: Callable[[Result], None] | None) -> None:
        self._function = function
        self._discard = discard
        self._lock = threading.Lock()
        self._abandoned = False
        self.ended = threading.Event()
        self.result: list[Result] = []
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            result = self._function()
        except BaseException as error:  # noqa: BLE001 - raised again on the waiting thread
            self.error = error
        else:
            with self._lock:
                late = self._abandoned
                if not late:
                    self.result.append(result)
            if late and self._discard is not None:
                self._discard(result)
        finally:
            self.ended.set()

    def abandon(self) -> bool:
        """Mark the call as abandoned. Return False if it has already finished."""
        with self._lock:
            self._abandoned = not self.result and self.error is None
            return self._abandoned


def call_within[Result](
    timeout_ms: int,
    function: Callable[[], Result],
    name: str,
    discard: Callable[[Result], None] | None = None,
    cancelled: threading.Event | None = None,
) -> Result:
    """Run ``function`` on its own thread and wait at most ``timeout_ms`` for its result.

    Args:
        timeout_ms: How long to wait.
        function: The call that may hang.
        name: Names the thread, and the call in error messages.
        discard: Receives a result that arrives after the wait has ended.
        cancelled: Ends the wait when set.

    Raises:
        DeadlineExceeded: The call did not return in time. Its thread runs until the call returns.
        Cancelled: ``cancelled`` was set. The thread also keeps running.
    """
    call = _Call(function, discard)
    thread = threading.Thread(target=call.run, name=name, daemon=True)
    thread.start()
    end_s = time.monotonic() + timeout_ms / 1000
    while not call.ended.wait(timeout_ms / 1000 if cancelled is None else _POLL_S):
        unwanted = cancelled is not None and cancelled.is_set()
        if (unwanted or time.monotonic() >= end_s) and call.abandon():
            _abandoned.add(thread)
            if unwanted:
                raise Cancelled(f"{name} was cancelled")
            raise DeadlineExceeded(f"{name} did not return within {timeout_ms} ms")
    if call.error is not None:
        raise call.error
    return call.result[0]


@atexit.register
def _park_abandoned_threads() -> None:
    """Keep a call that returns while Python finalizes from aborting the process.

    Python ends such a thread by unwinding it, and torch's frames turn that into ``std::terminate``. With ``pause`` as
    the terminate handler the thread sleeps instead, as it does from Python 3.14 on, and the exit status is the script's.
    The handler would also put the main thread to sleep if a C++ destructor failed there, so an alarm limits the time
    that the process may take once Python has finalized.
    """
    threads = list(_abandoned)
    end_s = time.monotonic() + _ABANDONED_CALLS_S
    for thread in threads:
        thread.join(max(0.0, end_s - time.monotonic()))
    if any(thread.is_alive() for thread in threads):
        with contextlib.suppress(OSError, AttributeError):  # Another C++ runtime.
            set_terminate = ctypes.CDLL("libstdc++.so.6")["_ZSt13set_terminatePFvvE"]
            libc = ctypes.CDLL(None)
            libc["__cxa_atexit"](libc.alarm, ctypes.c_void_p(_DESTRUCTORS_S), None)
            set_terminate(libc.pause)


def run_in_background(timeout_ms: int, function: Callable[[], None], name: str) -> None:
    """Run ``function`` on a daemon thread, and log a warning if it fails or takes longer than ``timeout_ms``.

    During interpreter shutdown, when no thread can be started, it runs on the calling thread.
    """

    def watched() -> None:
        overdue = threading.Timer(timeout_ms / 1000, _log_overdue, (name, timeout_ms))
        overdue.daemon = True
        overdue.start()
        try:
            function()
        except Exception:  # No caller waits for the result.
            logger.exception("%s failed", name)
        finally:
            overdue.cancel()

    try:
        threading.Thread(target=watched, name=name, daemon=True).start()
    except RuntimeError:  # "can't start new thread at interpreter shutdown"
        function()


def _log_overdue(name: str, timeout_ms: int) -> None:
    logger.warning("%s has not returned after %d ms; continuing without waiting for it", name, timeout_ms)
