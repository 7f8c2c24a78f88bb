"""What a rank does between leaving the run and raising ``GracefulExit``: if no group stays, the state is saved."""

from __future__ import annotations

import logging
from enum import Enum, auto

from torch.distributed import DistError

from torchft_plus.core.manager.job.group.rendezvous import Rendezvous
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.training.outcome import Left, ManagerError

logger = logging.getLogger(__name__)


class _Duty(Enum):
    UNKNOWN = auto()
    """The group has not left."""
    NONE = auto()
    """Another group stays with the state, or this one lacks it."""
    TO_SAVE = auto()
    DONE = auto()


class Leaving:
    """Decides whether a group that has left must save, and has it save. All ranks of a group make the same calls.

    It is the same for every cause: a stop, a signal, a notice or a lasting failure.

    Args:
        job, runtime: the Manager's.
    """

    def __init__(self, job: JobServices, runtime: Runtime) -> None:
        self._job = job
        self._runtime = runtime
        self._duty = _Duty.UNKNOWN
        self.ranks_at_exit: Rendezvous | None = None
        """The barrier of the ranks before they exit with an error, if they may have to save and have no launcher."""

    def has_left(self, left: Left) -> None:
        """Find out whether the run's state depends on the groups that leave. If so, set ``left.save``."""
        if self._duty is _Duty.UNKNOWN:
            self._duty = _Duty.NONE
            if self._is_among_last():
                self._duty = _Duty.TO_SAVE
        if self._runtime.mailbox.failure:
            # A group that was left out may hold an older state, which must replace no newer one.
            left.save = False
        left.save |= self._duty is not _Duty.NONE

    def save(self, within_step: bool) -> None:
        """Let the observers write their checkpoints, once, if the state depends on it. Then undo an unfinished step."""
        if self._duty is not _Duty.TO_SAVE:
            return
        self._duty = _Duty.DONE
        for observer in self._job.parts.observers:
            observer.save_last_state(within_step)
        if within_step:
            self._runtime.loop.drop_inputs()

    def _is_among_last(self) -> bool:
        """Return whether this group holds the state, and no group trains on with it (rule M10)."""
        job = self._job
        runtime = self._runtime
        if not (job.writer.role.committed and job.writer.role.holds_state):
            return False
        if runtime.mailbox.is_relieved and not runtime.mailbox.save_is_wanted:
            return False
        if runtime.mailbox.leader_has_shut_down:
            return False
        if runtime.mailbox.failure and not runtime.settings.has_watchdog:
            self.ranks_at_exit = Rendezvous(runtime, "exit")
            self.ranks_at_exit.connect_until_exit()  # No rank ends before the exchange below.
        core = runtime.loop.core
        try:
            return job.peers.barrier_with_leavers(
                runtime.state.holds_state and not (core.catching_up or core.unverified)
            )
        except (ManagerError, DistError) as error:
            logger.error("this group cannot save before it leaves: %s", error)
            return False
