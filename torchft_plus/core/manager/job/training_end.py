"""Completes a rank's saves and barriers when its training ends, or when its group leaves the run."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable

from torchft_plus.core.manager.job.checkpoints import Checkpoints
from torchft_plus.core.manager.job.group.replica_group import ReplicaGroup
from torchft_plus.core.manager.job.peers.barriers import Barriers
from torchft_plus.core.manager.job.peers.writer_role import WriterRole
from torchft_plus.core.manager.job.saves.saved_files import SavedFiles
from torchft_plus.core.manager.job.status import RankStatus


class TrainingEnd:
    """The end of one rank's training, as the other groups and the launcher see it.

    Args:
        shutdown: the Manager's method.
    """

    def __init__(
        self,
        replica_id: str,
        status: RankStatus,
        role: WriterRole,
        group: ReplicaGroup,
        barriers: Barriers,
        checkpoints: Checkpoints,
        files: SavedFiles,
        shutdown: Callable[[], None],
    ) -> None:
        self._replica_id = replica_id
        self._status = status
        self._role = role
        self._group = group
        self._barriers = barriers
        self._checkpoints = checkpoints
        self._files = files
        self._shutdown = shutdown
        self.script_writes_output = True
        """False if all output goes through ``Saves``, so that nothing depends on how the writer's process ends."""
        self.prints_verdict = False
        """Without a launcher, the writer prints the verdict when its process ends."""
        self.is_cut_off: Callable[[], bool] = lambda: False
        """Returns whether ``verify`` wants no further step. Loops then end, so that the script reaches its final save."""

    @property
    def final_writer(self) -> str:
        """The group on which the script's output depends, or an empty string."""
        role = self._role
        # After a refused step, the role is that of the quorum from which this group was evicted.
        is_outdated = role.writer == self._replica_id and not role.holds_state
        # Group 0 only assumes the role until it has begun a step (rule E1).
        is_presumed = role.head is None and role.is_writer_group
        if is_presumed or is_outdated or not self.script_writes_output:
            return ""
        return role.writer

    @property
    def is_unwinding(self) -> bool:
        """Whether an exception is being handled that may have cut training short. That of a lost last save has not."""
        return sys.exception() is not None and sys.exception() is not self._checkpoints.lost_last_save

    def finish(self) -> None:
        """Shut the Manager down, but take part in barriers and last saves until the process exits."""
        if self._status.has_left:
            return
        self._status.finished = True
        self._files.restore()
        self.settle_role()
        self.yield_role()
        self._barriers.note_finished()
        self._shutdown()
        self._barriers.count_barrier()

    def settle_role(self) -> None:
        """Let a group that has begun a step, but finished none, write if it holds the state.

        A run that has resumed from its last step commits nothing, but its output may still be missing.
        """
        status = self._status
        if status.last_outcome is None and self._role.head is not None and not status.has_left:
            self._role.holds_state = not status.is_catching_up

    def yield_role(self, misuse: str = "") -> None:
        """Give up the writer's role if this first group has restarted from the last checkpoint. Call on all ranks."""
        loaded = self._status.head
        is_presumed_writer = self._role.head is None and self._role.is_writer_group
        if is_presumed_writer and loaded.step and not self._status.has_left:
            if misuse:
                self._group.check_all_ranks(misuse)
            self._group.from_leader(lambda: self._barriers.yield_to_holders(loaded))

    def before_leaving(self, wait: bool) -> OSError | None:
        """Complete the saves. Call first in ``shutdown``, and raise the returned error last."""
        script_ended = wait and not self._status.has_ended and not self.is_unwinding
        self.settle_role()
        self._group.exchange.reach(math.inf, publish=script_ended)
        error = self._checkpoints.complete(hold=script_ended) if wait else None
        if not self._status.finished:
            self._barriers.close(script_ended=script_ended)
        return error

    def left(self) -> None:
        """Record that the group has left the quorum. Call before the Manager closes its event log."""
        self._status.has_left = True
        self._checkpoints.watch.stop()
        self._group.exchange.control_thread_runs = False
        if not self._status.finished:
            self._barriers.close(script_ended=False)
