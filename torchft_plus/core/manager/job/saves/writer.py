"""A rank as the writer of checkpoints: whether its group writes, and the state that it would write."""

from __future__ import annotations

import contextlib
from contextlib import AbstractContextManager
from typing import Any, Protocol

from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.peers.writer_role import WriterRole
from torchft_plus.core.manager.job.resuming.held_values import HeldValues
from torchft_plus.core.manager.job.saves.restore_point import RestorePoint
from torchft_plus.core.manager.job.status import RankStatus
from torchft_plus.core.manager.job.weights import Weights
from torchft_plus.core.state.model.registry import StateRegistry


class SavingManager(Protocol):
    """The methods of the Manager that a save calls. A user's subclass may override them."""

    def busy(self, activity: str) -> AbstractContextManager[object]: ...

    def phase(self, name: str) -> AbstractContextManager[object]: ...

    def disk_saved(self, head: Head) -> None: ...

    def progress(self) -> dict[str, Any]: ...


class Writer:
    """What a save needs from its rank. It also works before the first step, and after the Manager has shut down."""

    def __init__(
        self,
        status: RankStatus,
        state: StateRegistry,
        role: WriterRole,
        held_values: HeldValues,
        manager: SavingManager,
    ) -> None:
        self._status = status
        self._state = state
        self._held_values = held_values
        self._manager = manager
        self.role = role
        self.weights = Weights(status.attached)
        self.progress = manager.progress
        self.optimizers = state.optimizers
        self.step_on_disk = 0
        """The step of the last checkpoint that this process has written, and from which training can resume."""

    @property
    def is_writer_group(self) -> bool:
        """See ``Manager.is_writer_group``."""
        # The run may have left that epoch long ago, so its closing code must not write again.
        repeats_epoch_end = self.role.head is None and self._held_values.repeats_epoch_end
        return self.role.is_writer_group and not repeats_epoch_end

    def restore_point(self, omitted: tuple[str, ...]) -> RestorePoint:
        """Return the state as it is now, without the ``omitted`` sources."""
        return RestorePoint(self._state, self._status.head, self.progress(), omitted)

    def busy(self, activity: str) -> AbstractContextManager[object]:
        """Like ``Manager.busy``, at any time."""
        return self._manager.busy(activity) if self._is_training else contextlib.nullcontext()

    def phase(self, name: str) -> AbstractContextManager[object]:
        """Like ``Manager.phase``, at any time."""
        return self._manager.phase(name) if self._is_training else contextlib.nullcontext()

    @property
    def _is_training(self) -> bool:
        return self._status.started and not self._status.has_left

    def disk_saved(self, head: Head) -> None:
        """Like ``Manager.disk_saved``, at any time."""
        self.step_on_disk = head.step
        if not self._status.has_left:
            self._manager.disk_saved(head)
