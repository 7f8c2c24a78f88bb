"""The thread that repeats a broken quorum's reductions within a step, so that scripts see only final results.

The training thread cannot do this, because ranks of two groups could deadlock: one rank waits for a result, while
another rank of its group already has its own and is blocked in a collective, where it cannot repeat anything. Also,
the wait for a result may be on an autograd thread, or in C++ (torch's DistributedDataParallel).
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from torchft_plus.core.device.threads import become_helper
from torchft_plus.core.manager.control.mailbox import Mailbox
from torchft_plus.core.manager.control.system import System

logger = logging.getLogger(__name__)

POLL_MS = 1_000
"""The interval at which an idle retrier checks that the control thread is alive. A mailbox turn wakes it earlier."""


class Retrier:
    """Calls ``retry`` at each turn of the mailbox, and at the deadlines it returns. The first ``wake`` starts it.

    Args:
        mailbox: Signals new communicators, commands and failures.
        retry: ``StepLoop.retry``. Returns when it must be called again, in monotonic ms.
        system: Provides the clock and threads.
    """

    def __init__(self, mailbox: Mailbox, retry: Callable[[], int | None], system: System) -> None:
        self._system = system
        self._mailbox = mailbox
        self._retry = retry
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._closing = False

    def wake(self) -> None:
        """Wake the retrier, starting its thread if necessary. Any thread; never blocks."""
        with self._lock:
            if self._thread is None and not self._closing:
                self._thread = self._system.spawn("retrier", self._run)
        self._mailbox.turn()

    def close(self, timeout_ms: int) -> None:
        """End the thread."""
        with self._lock:
            self._closing = True
            thread = self._thread
        self._mailbox.turn()
        if thread is not None and thread is not threading.current_thread():
            thread.join(timeout_ms / 1000)

    def _run(self) -> None:
        become_helper("results")
        while not self._closing:
            mark = self._mailbox.mark_turn()
            deadline_ms = self._retry()
            wait_ms = POLL_MS if deadline_ms is None else deadline_ms - int(1000 * self._system.now_s())
            self._mailbox.wait_turn(mark, wait_ms)
