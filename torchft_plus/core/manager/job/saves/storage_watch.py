"""Ends a rank that holds up a save because its storage does not answer, if another group's does (rule E12).

A foreground write or a wait for a background one has no deadline of its own, because slow storage is not dead.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from lighthouse.common import exit_status
from lighthouse.common.background_calls import ends_within, start_reading
from lighthouse.common.messages import Head
from lighthouse.core.barrier_service import BarrierAction
from lighthouse.core.storage_reports import STORAGE_ANSWERS, STORAGE_SILENT
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.core.manager.job.peers.barrier_client import BarrierClient
from torchft_plus.core.manager.job.saves.storage import Storage
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process import deadlines

_NEVER_ANSWERED_S = 5.0
"""The wait for the storage's first answer in a final save, which may have only a short grace period. Requests that may queue
behind a write get ``timeout_ms``. Then the rank exits, if another group's storage answers.
"""
_POLL_S = 1.0
_PINGS_EVERY_S = 2.0
_QUIET_POLLS = 15
"""During training, a save that ends within so many polls costs no request."""


@dataclass(frozen=True, slots=True)
class Stakes:
    """What depends on this rank's storage at the moment."""

    holds_up: bool
    """The rank cannot go on without its storage, or the other groups wait for its save."""
    can_take_over: bool
    """It is rank 0 of a group that has not failed a save of this head."""
    is_writing: bool
    """A write of this rank is running in the background, and is not overdue."""


@dataclass(frozen=True, slots=True)
class _Watched:
    storage: Storage
    root: str
    head: Head
    is_final: bool


def ping(storage: Storage, root: str) -> None:
    """Make one round trip to the storage. No cache has the answer for a new name."""
    storage.is_file(f"{root}/.{uuid.uuid4().hex}")


class StorageWatch:
    """Pings the storage on a thread, from a save's request until the next commit.

    Args:
        settings, events: this rank's.
        timeout_s: returns ``timeout_ms``, in seconds.
        stakes: called on that thread.
    """

    def __init__(
        self,
        settings: Settings,
        events: JobEvents,
        timeout_s: Callable[[], float],
        stakes: Callable[[], Stakes],
    ) -> None:
        self._settings = settings
        self._events = events
        self._timeout_s = timeout_s
        self._stakes = stakes
        self._watched: _Watched | None = None
        self._is_over = threading.Event()
        """That of the newest thread."""

    def start(self, folder: tuple[Storage, str], head: Head, is_final: bool) -> None:
        """Watch the storage of ``folder``. With ``is_final``, no step follows."""
        watched = _Watched(*folder, head, is_final)
        earlier = self._watched
        if earlier is not None and (earlier.root, earlier.head, earlier.is_final) == (
            folder[1],
            head,
            is_final,
        ):
            return
        self.stop()
        self._watched = watched
        self._is_over = threading.Event()
        run = partial(self._run, watched, self._is_over)
        with contextlib.suppress(RuntimeError):  # No thread can start while Python exits.
            threading.Thread(target=run, name="storage-watch", daemon=True).start()

    def stop(self) -> None:
        """End the thread, without waiting for it."""
        self._watched = None
        self._is_over.set()

    def _run(self, watched: _Watched, is_over: threading.Event) -> None:
        if not watched.is_final and is_over.wait(_QUIET_POLLS * _POLL_S):
            return
        with contextlib.closing(BarrierClient(self._settings)) as link, contextlib.suppress(RuntimeError):
            is_first = True
            while not is_over.is_set():
                is_ahead_of_writes = is_first and watched.is_final and not self._stakes().is_writing
                patience_s = _NEVER_ANSWERED_S if is_ahead_of_writes else self._timeout_s()
                took_s = self._ping(watched, patience_s, link, is_over)
                # Most saves are over before the second request, and then need no connection.
                if not (is_first or is_over.is_set()) and took_s < math.inf and self._stakes().can_take_over:
                    link.update(head=watched.head, waits_for=STORAGE_ANSWERS, barriers=round(1000 * took_s))
                else:
                    _withdraw(link)
                is_first = False
                is_over.wait(_PINGS_EVERY_S)

    def _ping(
        self, watched: _Watched, patience_s: float, link: BarrierClient, is_over: threading.Event
    ) -> float:
        """Return how long a request has taken, or infinity if it has failed or nothing depends on it."""
        stakes = self._stakes()
        if not (stakes.holds_up or stakes.can_take_over):
            return math.inf
        began_s = time.monotonic()
        answer = start_reading(partial(ping, watched.storage, watched.root))
        silent_s = 0.0
        while not ends_within(answer, _POLL_S):
            silent_s += _POLL_S
            if is_over.is_set():
                return math.inf
            if silent_s >= patience_s and self._stakes().holds_up:
                question: dict[str, Any] = {
                    "head": watched.head,
                    "waits_for": STORAGE_SILENT,
                    "barriers": round(1000 * silent_s),
                }
                reply = link.ask(deadlines.WRITERS_REPORT_S, **question)
                is_relieved = reply is not None and reply.verdict is BarrierAction.RELIEVED
                if is_relieved and not (is_over.is_set() or answer.done()):
                    is_over.set()
                    self._end(watched, silent_s)
            else:
                _withdraw(link)
        return math.inf if answer.exception() else time.monotonic() - began_s

    def _end(self, watched: _Watched, silent_s: float) -> None:
        place = without_password(watched.storage.describe(watched.root))
        reason = (
            f"{place} has not answered on this host for {silent_s:g} s, so the save is left to another group"
        )
        self._events.emit("fatal", reason=reason, status=exit_status.TRY_AGAIN)
        exit_status.end_now(reason)


def _withdraw(link: BarrierClient) -> None:
    """Replace the last report, which the stream would keep repeating."""
    if link.is_open:
        link.update(waits_for=STORAGE_SILENT, barriers=0)
