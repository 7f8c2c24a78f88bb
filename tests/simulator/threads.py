"""Threads in virtual time. Each is a greenlet that runs until it waits, so no lock is ever contended."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from typing import cast

from greenlet import getcurrent, greenlet

from simulator.network import Killed, Life


def sleep(life: Life, duration_ms: int) -> None:
    """Block the calling thread for ``duration_ms`` of virtual time."""
    life.after(duration_ms, getcurrent().switch)
    _park()


def _park() -> None:
    cast(greenlet, getcurrent().parent).switch()


class Condition:
    """``threading.Condition`` in virtual time."""

    def __init__(self, life: Life, lock: threading.Lock | None = None) -> None:
        self._life = life
        self._waiters: list[Callable[[], None]] = []

    def __enter__(self) -> None: ...

    def __exit__(self, *exception: object) -> None: ...

    def notify_all(self) -> None:
        while self._waiters:
            self._life.after(self._life.world.between((0, 1)), self._waiters.pop())

    def wait_for(self, predicate: Callable[[], object], timeout: float | None = None) -> bool:
        end_ms = self._life.now_ms + (10**10 if timeout is None else math.ceil(1000 * timeout))
        while not predicate():
            if self._life.now_ms >= end_ms:
                return False
            self._wait(end_ms - self._life.now_ms)
        return True

    def _wait(self, timeout_ms: int) -> None:
        thread = getcurrent()

        def resume() -> None:
            if not timer.cancelled:
                timer.cancel()
                thread.switch()

        timer = self._life.after(timeout_ms, resume)
        self._waiters.append(resume)
        _park()
        if resume in self._waiters:
            self._waiters.remove(resume)


class Event:
    """``threading.Event`` in virtual time."""

    def __init__(self, life: Life) -> None:
        self._changed = Condition(life)
        self._set = False

    def is_set(self) -> bool:
        return self._set

    def set(self) -> None:
        self._set = True
        self._changed.notify_all()

    def clear(self) -> None:
        self._set = False

    def wait(self, timeout: float | None = None) -> bool:
        return self._changed.wait_for(self.is_set, timeout)


class Thread:
    """A started ``threading.Thread`` in virtual time. An unhandled exception fails the run."""

    def __init__(self, life: Life, name: str, target: Callable[[], None]) -> None:
        self._life = life
        self._ended = Event(life)
        life.after(life.world.between((0, 2)), self._start, target)

    def is_alive(self) -> bool:
        return not self._ended.is_set()

    def join(self, timeout: float | None = None) -> None:
        self._ended.wait(timeout)

    def _start(self, target: Callable[[], None]) -> None:
        thread = greenlet(self._run)
        self._life.world.at_end.append(thread.throw)
        thread.switch(target)

    def _run(self, target: Callable[[], None]) -> None:
        try:
            target()
            self._ended.set()
        except Killed:
            return
        except Exception as error:  # noqa: BLE001 - It becomes the failure of the run.
            self._life.crashed(error)


def use_storage(life: Life) -> None:
    """Block the calling thread while the storage of its process does not answer."""
    while (left_ms := life.storage_back_ms - life.world.now_ms) > 0:
        sleep(life, left_ms)
