"""The queue on which the training thread waits for commands and communicators, and the retrier for failures."""

from __future__ import annotations

import threading
from collections import deque

from torchft_plus.core.manager.control.system import SYSTEM, System
from torchft_plus.pb import peer_pb2 as pb

_ENDS = ("retry", "commit", "boundary", "poll")
"""The commands of an ordinary step. They are not turns, so they do not wake ``wait_turn``."""


class Mailbox:
    """The training thread's command queue, and the single place where it waits for any change.

    A *turn* is a change that may allow a failed operation to be retried, or rules that out: a communicator becomes
    ready or is aborted, a command other than those in ``_ENDS`` arrives, or an operation fails.
    """

    def __init__(self, system: System = SYSTEM) -> None:
        # True if the run is being stopped. Set before the command to leave arrives.
        self.save_is_wanted = False
        # Why the run is stopped, if it cannot continue (rules L18, M34), and the exit status. Set with ``save_is_wanted``.
        self.failure = ""
        self.failure_status = 0
        # The code of the difference that has halted the run, if the state has it already.
        self.trained_difference = ""
        # The first command that told of the group's leaving, or None. It and the fields above are final from
        # then on, so the ranks reach the same conclusions whenever each of them looks.
        self.left: pb.LeftCommand | None = None
        # A rank of this group that takes no more steps. Set after all commands that preceded its end are queued.
        self.finished_rank: int | None = None
        # Counts the starts and the ends of ``wait``, so it is odd while the training thread waits.
        self.wait_edges = 0
        lock = threading.Lock()
        # Two conditions on one lock, so that ``wait_turn`` sleeps through the commands of ordinary steps.
        self._condition = system.condition(lock)
        self._turned = system.condition(lock)
        self._commands: deque[pb.Command] = deque()
        # The marks for ``wait`` and for ``wait_turn``. They only grow, and only under the lock.
        self._signals = 0
        self._turns = 0

    @property
    def is_relieved(self) -> bool:
        """True if the group has left, and the run's newest state does not depend on it."""
        return self.left is not None and self.left.relieved

    @property
    def was_asked_and_left(self) -> bool:
        """True if the group has left on request. Its ranks may still be computing."""
        return self.left is not None and self.left.asked

    @property
    def leader_has_shut_down(self) -> bool:
        """True if the group has left because rank 0 called ``shutdown``, after which it joins no exchange."""
        return self.left is not None and not self.left.asked

    def put(self, command: pb.Command) -> None:
        """Add a command (control thread)."""
        with self._condition:
            self._commands.append(command)
            self._signals += 1
            self._condition.notify_all()
            if command.WhichOneof("body") not in _ENDS:
                self._turn()

    def wake(self) -> None:
        """Wake all waiters without a command, for example when a communicator is ready or aborted (any thread)."""
        with self._condition:
            self._signals += 1
            self._condition.notify_all()
            self._turn()

    def turn(self) -> None:
        """Signal a turn without waking ``wait``: an operation has failed, or needs a communicator (any thread)."""
        with self._turned:
            self._turn()

    def _turn(self) -> None:
        self._turns += 1
        self._turned.notify_all()

    def take(self) -> pb.Command | None:
        """Remove and return the oldest command, or return None."""
        with self._condition:
            return self._commands.popleft() if self._commands else None

    def take_if(self, *bodies: str) -> pb.Command | None:
        """Remove and return the oldest command if it is of one of these kinds, or return None."""
        with self._condition:
            if self._commands and self._commands[0].WhichOneof("body") in bodies:
                return self._commands.popleft()
            return None

    def first(self) -> str | None:
        """Return the kind of the oldest command without removing it, or None."""
        with self._condition:
            return self._commands[0].WhichOneof("body") if self._commands else None

    def take_first(self, *bodies: str) -> pb.Command | None:
        """Remove and return the oldest command of these kinds, wherever it is in the queue, or return None."""
        with self._condition:
            for command in self._commands:
                if command.WhichOneof("body") in bodies:
                    self._commands.remove(command)
                    return command
            return None

    def mark(self) -> int:
        """Return a mark for ``wait``. Take it before checking the awaited condition."""
        with self._condition:
            return self._signals

    def wait(self, mark: int, timeout_ms: int) -> bool:
        """Wait until something happened after ``mark``; False if nothing did within ``timeout_ms``."""
        with self._condition:
            self.wait_edges += 1
            try:
                return self._condition.wait_for(lambda: self._signals != mark, timeout_ms / 1000)
            finally:
                self.wait_edges += 1

    def mark_turn(self) -> int:
        """Return a mark for ``wait_turn``. Take it before checking the awaited condition."""
        with self._turned:
            return self._turns

    def wait_turn(self, mark: int, timeout_ms: int) -> bool:
        """Wait until there was a turn after ``mark``; False if there was none within ``timeout_ms``."""
        with self._turned:
            return self._turned.wait_for(lambda: self._turns != mark, timeout_ms / 1000)
