"""An asyncio event loop in virtual time. Tasks, futures and timeouts are asyncio's own."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, cast

from simulator.network import Killed, Life
from simulator.scheduler import Timer

_set_running_loop: Any = asyncio._set_running_loop  # pyright: ignore[reportPrivateUsage]
INTERLEAVE_CHANCE = 0.2
"""Probability that other events of the same millisecond run between two iterations of the loop."""


class EventLoop:
    """The event loop of one process. An unhandled exception fails the run, because it would terminate a real control thread."""

    def __init__(self, life: Life) -> None:
        self._life = life
        self._ready: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._tasks: list[asyncio.Task[Any]] = []
        self._scheduled = self._closed = False
        self._as_asyncio = cast(asyncio.AbstractEventLoop, self)
        life.world.at_end.append(self._unwind)

    def time(self) -> float:
        return self._life.now_s()

    def call_soon(self, callback: Callable[..., object], *arguments: Any, context: object = None) -> None:
        self._ready.append((callback, arguments))
        if not self._scheduled:
            self._scheduled = True
            self._life.after(0, self._iterate)

    call_soon_threadsafe = call_soon

    def call_later(self, delay: float, callback: Callable[..., object], *arguments: Any) -> Timer:
        def ring() -> None:
            if not timer.cancelled:  # It may have been cancelled during a pause, or by an earlier callback.
                callback(*arguments)

        timer = self._life.after(math.ceil(1000 * delay - 1e-6), self.enter, ring)
        return timer

    def call_at(self, when: float, callback: Callable[..., object], *arguments: Any) -> Timer:
        return self.call_later(when - self.time(), callback, *arguments)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self._as_asyncio)

    def create_task(self, coroutine: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coroutine, loop=self._as_asyncio, **options)
        self._tasks = [*(pending for pending in self._tasks if not pending.done()), task]
        return task

    def run_in_executor(
        self, executor: None, function: Callable[..., Any], *arguments: Any
    ) -> asyncio.Future[Any]:
        future = self.create_future()
        future.set_result(function(*arguments))
        return future

    def get_debug(self) -> bool:
        return False

    def set_exception_handler(self, handler: object) -> None: ...

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self._life.alive and not self._closed:
            self._life.crashed(context.get("exception") or RuntimeError(context["message"]))

    default_exception_handler = call_exception_handler

    def is_closed(self) -> bool:
        return self._closed

    def close(self) -> None:
        self._closed = True

    def enter(self, callback: Callable[..., object], *arguments: Any) -> None:
        """Run a callback for an external event. As in asyncio, callbacks that are already ready run first."""
        self._ready.append((callback, arguments))
        self._iterate()

    def _iterate(self) -> None:
        ready = self._ready
        life = self._life
        self._scheduled = True
        _set_running_loop(self)
        try:
            while ready:
                for _ in range(len(ready)):
                    callback, arguments = ready.popleft()
                    if life.alive and not self._closed:
                        callback(*arguments)
                if ready and life.world.chance(INTERLEAVE_CHANCE):
                    life.after(0, self._iterate)
                    return
            self._scheduled = False
        except Killed:
            return
        except Exception as error:  # noqa: BLE001 - It becomes the failure of the run.
            life.crashed(error)
        finally:
            _set_running_loop(None)

    def _unwind(self) -> None:
        """Close all coroutines now, so that garbage collection cannot run their ``finally`` in another simulation."""
        for task in self._tasks:
            coroutine: Any = task.get_coro()
            while coroutine.cr_frame is not None:
                with contextlib.suppress(Exception, Killed, asyncio.CancelledError):
                    coroutine.close()
