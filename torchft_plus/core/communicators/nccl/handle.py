"""Wraps one non-blocking ``ncclComm_t`` and enforces the library's rules for it.

Only one thread may use a handle at a time, and none once its abort has begun. After a call, only its state may be queried
until that is no longer "in progress". It may be revoked only if "success" was seen since the last call, because NCCL 2.28.7
to 2.30.7 otherwise keep a dangling pointer.
"""

from __future__ import annotations

import enum
import logging
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from ctypes import byref, c_int, c_void_p
from functools import partial

from torchft_plus.core.communicators.deadline import run_in_background
from torchft_plus.core.communicators.nccl.api import IN_PROGRESS, SUCCESS, NcclError
from torchft_plus.core.communicators.nccl.settings import NcclSettings
from torchft_plus.core.communicators.stopwatch import wait_excluding_pauses

logger = logging.getLogger(__name__)

_LOCK_SLICE_S = 0.01


class HandleState(enum.Enum):
    """The state that the library last reported."""

    IN_PROGRESS = enum.auto()
    READY = enum.auto()
    FAILED = enum.auto()


class Handle:
    """A thread-safe ``ncclComm_t``. The lock is held for single library calls, never across a wait."""

    def __init__(self, settings: NcclSettings) -> None:
        self.pointer = c_void_p()
        """The library may write this after the call that creates the communicator has returned."""
        self.state = HandleState.READY
        self.revoked = False
        self.aborting = False
        self.gone = threading.Event()
        """Set when ``abort`` has finished."""
        self._settings = settings
        self._nccl = settings.nccl
        self._lock = threading.Lock()
        self._abort_once = threading.Lock()
        self._failure = ""
        self._calls = self._reaped_calls = self._successes = 0

    def call(self, function: Callable[[], None]) -> None:
        """Run ``function``, which calls the library with this handle. Use ``poll`` to wait for its completion.

        Raises:
            NcclError: The library rejected the call, or the communicator has failed, is being revoked or was aborted.
        """
        while not self._try(function):
            pass

    def poll(self) -> bool:
        """Return True if no call is in progress. Return False without waiting if another thread is using the handle.

        Raises:
            NcclError: The communicator has failed or was aborted.
        """
        with self._inside() as entered:
            return entered and self._ask()

    def confirm(self, cancelled: Callable[[], object]) -> None:
        """Wait until any thread sees a fresh "success" from the library. "In progress" could hide an error.

        Raises:
            NcclError: As in ``poll``, or ``cancelled`` returned a true value.
        """
        # A query that is already under way may return a stale result, so wait for the one after it.
        enough = self._successes + 2
        pause_s = 0.0
        while self._successes < enough and not self.poll():
            if cancelled():
                raise NcclError("the operation was cancelled")
            time.sleep(pause_s)  # The library offers no blocking wait.
            pause_s = min(0.001, pause_s + 0.00002)

    def revoke(self) -> bool:
        """Stop the kernels but keep the memory that peers' kernels may be reading. Return False if that is not possible yet."""
        with suppress(NcclError), self._inside() as entered:
            if not entered:
                return False
            with suppress(NcclError):  # After an asynchronous error a revoke matters most.
                self._ask()
            if self._reaped_calls == self._calls:
                self.revoked = True
                self._nccl.call("CommRevoke", self.pointer, 0)
                return True
        return False

    def abort(self) -> None:
        """Stop all work and free the communicator. This may hang in the library. Only the first call has an effect.

        Never call it during a call that builds a communicator, or derives one from this handle: see ``Build``.
        """
        if not self._abort_once.acquire(blocking=False):
            return
        self.aborting = True
        # No new call can start now. Only the abort itself can unblock a call that is stuck in the library.
        if wait_excluding_pauses(partial(self._lock.acquire, True), self._settings.grace_ms / 1000):
            self._lock.release()
        else:
            logger.warning("an NCCL call has not returned; aborting its communicator to unblock it")
        try:
            if self.pointer:
                self._nccl.call("CommAbort", self.pointer)
        finally:
            self.gone.set()
            self._settings.overdue_s.pop(self, None)

    def _try(self, function: Callable[[], None]) -> bool:
        with self._inside() as entered:
            if not entered:
                return False
            if not self.pointer or self._ask():
                self._calls += 1
                self.state = HandleState.IN_PROGRESS
                function()
                return True
        # This is no failure of the handle, which can still be shrunk once the revoke has ended.
        raise NcclError("the communicator is being revoked")

    def _ask(self) -> bool:
        if self.state is HandleState.FAILED:
            raise NcclError(self._failure)
        result = c_int()
        self._nccl.call("CommGetAsyncError", self.pointer, byref(result))
        self._nccl.check(result.value, "the communicator has failed")
        self.state = HandleState.IN_PROGRESS if result.value == IN_PROGRESS else HandleState.READY
        if result.value == SUCCESS:
            self._reaped_calls = self._calls
            self._successes += 1
        return result.value == SUCCESS

    @contextmanager
    def _inside(self) -> Generator[bool]:
        entered = self._lock.acquire(timeout=_LOCK_SLICE_S)
        try:
            if self.aborting:
                raise NcclError("the communicator is aborted")
            try:
                yield entered
            except NcclError as error:
                self.state = HandleState.FAILED
                self._failure = str(error)
                raise
        finally:
            if entered:
                self._lock.release()


def free(settings: NcclSettings, handles: Sequence[Handle], *, after_grace: bool) -> None:
    """Abort communicators in the given order on a background thread.

    Args:
        after_grace: Wait ``grace_ms`` first, because no barrier has confirmed that the peers' kernels have stopped.
    """

    def abort() -> None:
        if after_grace:
            wait_excluding_pauses(time.sleep, settings.grace_ms / 1000)
        settings.enter_thread()
        for handle in handles:
            handle.abort()

    limit_ms = settings.grace_ms + settings.abort_timeout_ms
    for handle in handles:
        settings.overdue_s.setdefault(handle, time.monotonic() + limit_ms / 1000)
        if handle.gone.is_set():
            settings.overdue_s.pop(handle, None)
    if handles:
        run_in_background(limit_ms, abort, "nccl abort")


def hung_aborts(settings: NcclSettings) -> int:
    """Return how many communicators should have been freed by now, including those that wait behind a hung abort."""
    now_s = time.monotonic()
    return sum(overdue_s < now_s for overdue_s in settings.overdue_s.copy().values())
