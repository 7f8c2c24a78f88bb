"""Opens data within a step. The other groups wait for it, and a failure is retried.

The stock job opens its data once. A group that stands in for another opens data in the middle of the run, when a server may
be slow or may refuse requests for a while.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from torchft_plus.core.manager.job.batch_blame import BatchBlame
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import ManagerError

logger = logging.getLogger(__name__)

_FIRST_PAUSE_S = 0.25
_MAX_DOUBLINGS = 7
_BAD_ROW_S = 60.0
"""The longest retries for an error that has just ended another group on its batch. Then it is taken for a bad row's."""
_MISTAKES = (ManagerError, SettingsError, AssertionError, AttributeError, NotImplementedError, TypeError)
"""These would recur. Libraries report a failed download with nearly any other class."""


def pause_s(failures: int) -> float:
    """Return how long to wait after that many failures in a row."""
    return _FIRST_PAUSE_S * 2 ** min(failures - 1, _MAX_DOUBLINGS)


class Openings:
    """The openings of one rank, for its training thread. Without a ``manager`` they are plain calls."""

    def __init__(self, manager: Manager | None = None) -> None:
        self._manager = manager

    def awaited(self) -> AbstractContextManager[None]:
        """Return a block in which this group is not taken to hang."""
        manager = self._manager
        return manager.phase("opening the data") if manager is not None and manager.started else nullcontext()

    def retried[T](self, attempt: Callable[[], T]) -> T:
        """Call ``attempt`` until it succeeds. It must leave nothing half open when it fails.

        Raises:
            Exception: That of ``attempt``, if it is a mistake in the program, or has lasted for too long.
        """
        since_s = time.monotonic()
        failures = 0
        while True:
            try:
                with self.awaited() if failures else nullcontext():
                    return attempt()
            except _MISTAKES:
                raise
            except Exception as error:
                if time.monotonic() - since_s >= self._patience_s(error):
                    raise
                failures += 1
                self.report(error, failures)
            with self.awaited():
                time.sleep(pause_s(failures))

    def report(self, error: Exception, failures: int) -> None:
        """Log a failed opening. The first in a row also reaches the launcher's output."""
        text = f"opening the training data has failed, and is tried again: {type(error).__name__}: {error}"
        logger.warning("%s", text, exc_info=error if failures == 1 else None)
        if failures == 1 and self._manager is not None:
            self._manager.events.emit("warning", text=text[:1000])

    def _patience_s(self, error: Exception) -> float:
        """Return how long to retry an opening.

        A process that has only just started or returned does not retry: it may lack its files, and the run does not need it.
        """
        manager = self._manager
        if manager is None or manager.last_outcome is None or not manager.is_participating():
            return 0.0
        proof = job_of(manager).step.calls.proof
        if proof is not None and proof.repeats > 1:
            return 0.0
        patience_s = job_of(manager).settings.busy_timeout_ms / 1000
        if job_of(manager).parts.get(BatchBlame).has_peer_raised(error):
            return min(patience_s, _BAD_ROW_S)
        return patience_s
