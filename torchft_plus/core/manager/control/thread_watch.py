"""Samples the progress of a rank's training thread, for its heartbeats (rule M19)."""

from __future__ import annotations

import math
from collections.abc import Callable

from lighthouse.common.messages import FINISHED, WAITING_PHASES, Progress
from torchft_plus.core.manager.control.compiler import Compiler
from torchft_plus.core.manager.control.mailbox import Mailbox
from torchft_plus.core.manager.protocol.rank_core import RankCore
from torchft_plus.core.manager.protocol.rank_progress import NOT_WAITING
from torchft_plus.core.manager.protocol.slow_work import COMPILING
from torchft_plus.core.manager.settings import SharedTimeouts


class ThreadWatch:
    """Corrects a waiting phase for a thread that is not really waiting for other groups. Control thread only.

    Such a thread may be loading its first batch, computing a top-up, or blocked behind a kernel that never ends. A thread
    that is not waiting gets the phase ``COMPILING`` while the compiler works (rule M20).

    Args:
        declared: Returns the phase that the training thread has declared, and its progress counter.
        core: Returns the rank's core.
        mailbox: The place where that thread waits.
        timeouts: The timeouts in force.
        now_s: The monotonic clock.
    """

    def __init__(
        self,
        declared: Callable[[], tuple[str, int]],
        core: Callable[[], RankCore],
        mailbox: Mailbox,
        timeouts: SharedTimeouts,
        now_s: Callable[[], float],
    ) -> None:
        self._declared = declared
        self._core = core
        self._mailbox = mailbox
        self._timeouts = timeouts
        self._now_s = now_s
        # The thread's counter and ``Mailbox.wait_edges`` at the last sample, and when they last changed.
        self._place = (0, 0)
        self._since_s = now_s()
        # Whether the last sample replaced a waiting phase.
        self._corrected = False
        # Added to the thread's counter, because a change of phase is progress.
        self._corrections = 0
        self._compiler = Compiler()
        # The compiler's finished tasks at the last sample, and when their number last changed.
        self._tasks = 0
        self._task_ended_s = -math.inf

    def sample(self) -> Progress:
        """Return the thread's progress."""
        phase, counter = self._declared()
        core = self._core()
        waits = self._mailbox.wait_edges
        now_s = self._now_s()
        if (counter, waits) != self._place:
            self._place = (counter, waits)
            self._since_s = now_s
        # Posting again after a quorum change is brief, and must not look like the end of the wait for a hung group.
        is_long = 1000 * (now_s - self._since_s) >= 2 * self._timeouts.current.heartbeat_interval_ms
        # An even count means that the thread is not inside ``Mailbox.wait``, whatever phase it has declared.
        is_outside_wait = waits % 2 == 0
        corrected = phase in NOT_WAITING and core.quorum is not None and is_outside_wait and is_long
        if corrected != self._corrected:
            self._corrections += 1
        self._corrected = corrected
        if core.ended:
            phase = FINISHED
        elif corrected:
            phase = NOT_WAITING[phase]
        tasks = self._compiler.finished_tasks()
        if tasks != self._tasks:
            self._tasks = tasks
            self._task_ended_s = now_s
        if phase not in (*WAITING_PHASES, FINISHED) and self._compiles(now_s):
            phase = COMPILING
        return Progress(core.head.step, phase, counter + self._corrections)

    def _compiles(self, now_s: float) -> bool:
        """Return True if the compiler is running, or has just finished a task while the thread stood still."""
        # With a single interval, the leader could miss it between two of its own samples.
        recently_s = now_s - 2 * self._timeouts.current.heartbeat_interval_ms / 1000
        return self._compiler.is_running() or self._task_ended_s > max(self._since_s, recently_s)
