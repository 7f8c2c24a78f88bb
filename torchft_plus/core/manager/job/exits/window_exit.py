"""Lets a group leave between two inner steps, when its leader has given the window up (rule M10).

The ranks do not communicate until then. They may learn of it in different inner steps, so they try a barrier a few times.
"""

from __future__ import annotations

import contextlib

import torch.distributed as dist

from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.job.group.rendezvous import Rendezvous
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.training.outcome import left_after

_RANKS_IN_WINDOW_S = 8.0
"""The wait for the other ranks to end their inner step when a DiLoCo group leaves, in the last of four attempts."""
_ATTEMPTS = 4


class WindowExit:
    """The part of one rank. For the training thread."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._ranks = Rendezvous(runtime, "window")
        self._attempts_left = _ATTEMPTS

    def between_inner_steps(self, rest_s: float) -> None:
        """Report that the sync should be committed in ``rest_s``. Raise ``Left`` on all ranks if the group has left."""
        runtime = self._runtime
        self._ranks.connect()
        if isinstance(runtime.control_thread, LeaderControlThread):
            runtime.control_thread.expect_sync(round(1000 * rest_s))
        if not (runtime.mailbox.was_asked_and_left and self._attempts_left):
            return
        if self._try_barrier():
            runtime.sentinel.before_update()  # This logs the digest of the last sync.
            runtime.loop.core.end()
            raise left_after(runtime.mailbox)

    def has_left(self) -> None:
        """Keep slower ranks from waiting for this one, which may have learned at the sync that the group has left."""
        with contextlib.suppress(dist.DistError):
            self._ranks.excuse()

    def _try_barrier(self) -> bool:
        self._attempts_left -= 1
        try:
            return self._ranks.try_barrier(_RANKS_IN_WINDOW_S / 2**self._attempts_left)
        except dist.DistError:
            return True  # The store has ended with rank 0, which has left already.
