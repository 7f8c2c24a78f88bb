"""Keeps the Lighthouse's decisions in order while its store is used on another thread.

While the store does not answer, training continues, and that time counts against no group. No new quorum forms, so a
recovery waits for the store. The Lighthouse queues what members send meanwhile. It keeps their streams alive without
acknowledging their heartbeats (rule M8), because it may have been replaced.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Iterable

from lighthouse.common.io_queue import IoQueue
from lighthouse.server.storage import StorageError, Superseded

Operation = Callable[[], object]
StartCall = Callable[[Operation], "asyncio.Future[None] | None"]
"""Starts a call of the store. Returns a future for its end, or None if it has already ended."""


def call_here(call: Operation) -> None:
    """Make the call at once. This is the ``StartCall`` for a store that cannot block."""
    call()


def call_on(io_queue: IoQueue, call: Operation) -> asyncio.Future[None]:
    """Start the call on the thread of ``io_queue``, and return a future for its end."""
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[None] = loop.create_future()

    def run() -> None:
        with contextlib.suppress(RuntimeError):  # The loop has closed meanwhile.
            try:
                call()
            except Exception as error:  # noqa: BLE001 - The future raises it.
                loop.call_soon_threadsafe(ended.set_exception, error)
            else:
                loop.call_soon_threadsafe(ended.set_result, None)

    io_queue.submit(run, always=True)
    return ended


class Sequencer:
    """Runs operations one after the other.

    While an operation waits for the store, the rest of it and all later operations wait too.

    To the cores, a slow store is therefore a pause of the Lighthouse, but the event loop keeps running. The operations
    that have queued up meanwhile form one batch.

    Args:
        start_call: starts a call of the store.
        begin_batch: returns the operations that must precede a batch.
        fail: receives the error that ends all operations.
    """

    def __init__(
        self,
        start_call: StartCall = call_here,
        begin_batch: Callable[[], Iterable[Operation]] = tuple,
        fail: Callable[[Exception], None] = lambda error: None,
    ) -> None:
        self._start_call = start_call
        self._begin_batch = begin_batch
        self._fail = fail
        # The remaining parts of the current operation, which ``then`` has deferred. They run before any other
        # operation.
        self._rest: deque[Operation] = deque()
        # The operations of the current batch that have not begun.
        self._batch: deque[Operation] = deque()
        # The next batch consists of what ``begin_batch`` returns, then ``_later``, and then ``_last``.
        self._later: list[Operation] = []
        # The operations from ``add_last``.
        self._last: list[Operation] = []
        # The call of the store that is under way.
        # Invariant: there is at most one, and no operation begins while there is one.
        self._call: asyncio.Future[None] | None = None
        # True while ``_run`` is on the stack, so that an operation which adds another does not run it inside
        # itself.
        self._is_running = False
        self._is_closed = False

    @property
    def is_waiting(self) -> bool:
        """Whether a call of the store is under way."""
        return self._call is not None

    def add(self, operation: Operation) -> None:
        """Run an operation after the earlier ones, which is usually at once."""
        self._later.append(operation)
        self._run()

    def add_last(self, operation: Operation) -> None:
        """Like ``add``, but at the end of its batch. A decision thus follows the messages that have queued up behind it."""
        self._last.append(operation)
        self._run()

    def use_store(self, call: Operation) -> None:
        """Within an operation, call the store."""

        def start() -> None:
            self._call = self._start_call(call)
            if self._call is not None:
                self._call.add_done_callback(self._ended)

        self.then(start)

    def then(self, part: Operation) -> None:
        """Within an operation, run ``part`` once the operation's calls of the store have succeeded."""
        if self.is_waiting:
            self._rest.append(part)
        else:
            part()

    def close(self) -> None:
        """Run no further operation."""
        self._is_closed = True

    def _ended(self, call: asyncio.Future[None]) -> None:
        self._call = None
        error = call.exception()
        if isinstance(error, Exception):
            self.close()
            self._fail(error)
        self._run()

    def _run(self) -> None:
        """Run operations until none is left, or one waits for the store."""
        if self._is_running:
            return
        self._is_running = True
        try:
            while not (self.is_waiting or self._is_closed):
                if self._rest:
                    self._run_next_part()
                elif self._batch:
                    operation = self._batch.popleft()
                    operation()
                elif self._later or self._last:
                    self._batch = deque([*self._begin_batch(), *self._later, *self._last])
                    self._later = []
                    self._last = []
                else:
                    break
        except (Superseded, StorageError) as error:
            self.close()
            self._fail(error)
        finally:
            self._is_running = False

    def _run_next_part(self) -> None:
        """Run the first part in ``_rest``. What it defers precedes the other parts."""
        others = self._rest
        self._rest = deque()
        part = others.popleft()
        part()
        self._rest += others
