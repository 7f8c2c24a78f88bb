"""Lets the job's first group prepare files before the others, also in a process that has no Manager yet."""

from __future__ import annotations

import contextlib
import os
import weakref
from collections.abc import Generator
from functools import partial

from torchft_plus.core.manager.end import exit_report
from torchft_plus.core.manager.job.peers.barriers import Barriers
from torchft_plus.core.manager.job.peers.writer_role import WriterRole
from torchft_plus.core.manager.settings import Settings, SharedTimeouts


def barriers_without_manager(settings: Settings) -> Barriers:
    """Return a rank's access to the barrier service, for the time before it creates its Manager."""
    emit = partial(exit_report.emit_after_shutdown, settings)
    timeouts = SharedTimeouts(settings.timeouts)
    return Barriers(settings, timeouts, WriterRole(settings.replica_id), emit, contextlib.nullcontext)


class StartupBarriers:
    """The barriers of one process before its first step. The barrier service counts them together with those of the Manager."""

    def __init__(self) -> None:
        self._pid = 0
        """The process that has used this object. Its forks, such as a dataset's workers, take no part."""
        self._own: Barriers | None = None
        """Set from the first barrier until there is a Manager."""
        self._of_manager: weakref.ref[Barriers] | None = None
        self._depth = 0
        """How many ``first_group_first`` blocks are running. Only the outermost has a barrier."""

    @contextlib.contextmanager
    def first_group_first(self) -> Generator[None]:
        """Let the group of index 0 run the block before the others. Only rank 0 waits, and only before the first step."""
        barriers = None if self._depth else self._barriers()
        goes_first = barriers is not None and barriers.is_writer_group
        if barriers is not None and not goes_first:
            barriers.barrier(only_writer=False)
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
        # The block may have created the Manager.
        barriers = self._barriers() if goes_first else None
        if barriers is not None:
            barriers.barrier(only_writer=False)

    def barrier(self) -> None:
        """Wait for the other groups. Only rank 0 of a Manager waits, and only before the first step."""
        if self._depth or self._of_manager is None:  # ``first_group_first`` has its own barrier.
            return
        if (barriers := self._barriers()) is not None:
            barriers.barrier(only_writer=False)

    def hand_over(self, barriers: Barriers) -> None:
        """Make a new Manager's ``barriers`` continue from those passed so far."""
        if self._own is not None and self._pid == os.getpid():
            barriers.continue_from(self._own)
        self._pid = os.getpid()
        self._own = None
        self._of_manager = weakref.ref(barriers)

    def _barriers(self) -> Barriers | None:
        """Return the object to wait with, or None if this process takes no part, or no longer does."""
        if "TORCHFT_LIGHTHOUSE" not in os.environ or self._pid not in (0, os.getpid()):
            return None
        if self._of_manager is not None:  # Only the Manager knows the real rank while a loader is built.
            barriers = self._of_manager()
            return barriers if barriers is not None and barriers.is_before_first_step else None
        if os.environ.get("RANK") != "0":
            return None
        if self._own is None:
            self._own = barriers_without_manager(Settings.resolve(min_replica_size=1))
            self._pid = os.getpid()
        return self._own


STARTUP_BARRIERS = StartupBarriers()
