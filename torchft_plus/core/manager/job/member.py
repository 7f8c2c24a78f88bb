"""One rank as a member of its group and of the job. Saves and the other services are built on it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Protocol

import torch

from lighthouse.common.deadlines import storage as deadlines
from lighthouse.common.messages import Head
from lighthouse.common.reservations import Reservation, warning_fields
from torchft_plus.core.manager.end import exit_report
from torchft_plus.core.manager.job.group.exchange import GroupExchange
from torchft_plus.core.manager.job.peers.role import Role
from torchft_plus.core.manager.job.resuming.held_values import HeldValues
from torchft_plus.core.manager.job.saves.moment import Moment
from torchft_plus.core.manager.job.status import RankStatus
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.state.model.composite import leaves

_PROBED_TENSORS = 16
_PROBED_VALUES = 256


class Overridable(Protocol):
    """The methods of the Manager that saves and loads call, and that a user's subclass may override."""

    def busy(self, activity: str) -> AbstractContextManager[object]: ...

    def phase(self, name: str) -> AbstractContextManager[object]: ...

    def disk_saved(self, head: Head) -> None: ...

    def rely_on_peers(self) -> None: ...

    def progress(self) -> dict[str, Any]: ...

    def shutdown(self) -> None: ...


class JobMember:
    """Talks to the other ranks, logs events, and reads the rank's state, also after the Manager has shut down.

    Args:
        status: the rank's progress.
        runtime: its runtime.
        manager: its Manager.
    """

    def __init__(self, status: RankStatus, runtime: Runtime, manager: Overridable) -> None:
        self._status = status
        self._runtime = runtime
        self._manager = manager
        self.progress = manager.progress
        self.settings = runtime.settings
        self.role = Role(runtime.settings.replica_id)
        self.held_values = HeldValues()
        self.group = GroupExchange(runtime)
        self.listeners: list[Callable[[str, dict[str, Any]], None]] = []
        """They are called before an event is logged."""
        self.step_on_disk = 0
        """The step of the last checkpoint that this process has written, and from which training can resume."""
        self.is_in_step = False
        self.has_left = False
        """The Manager has left the quorum, and its event log is closed."""

    def step_began(self) -> None:
        """Call when a step has begun."""
        self.is_in_step = True

    def step_finished(self) -> None:
        """Call when a step has been committed or refused."""
        self.is_in_step = False

    def left(self) -> None:
        """Call before the Manager closes its event log."""
        self.has_left = True
        self.group.agent_runs = False

    @property
    def is_writer_group(self) -> bool:
        """See ``Manager.is_writer_group``."""
        repeats_epoch_end = self.role.head is None and self.held_values.repeats_epoch_end
        return self.role.is_writer_group and not repeats_epoch_end

    def exchange(self, value: object, timeout_ms: int | None = None) -> list[Any]:
        """Return the JSON values of all ranks of this group. See ``GroupExchange``."""
        return self.group(value, timeout_ms)

    def from_leader(self, decide: Callable[[], Any]) -> Any:
        """Run ``decide`` on rank 0, and return its JSON result on all ranks, which also learn who is the writer."""
        role, own = self.role, None
        if self.settings.group_rank == 0:
            own = [decide(), role.writer, role.term]
        # Rank 0 may itself wait for other groups, and for a silent Lighthouse.
        silence_ms = deadlines.SILENCES * self._runtime.timeouts.current.timeout_ms
        result, role.writer, role.term = self.exchange(own, 2 * self.group.limit_ms + silence_ms)[0]
        return result

    def warn(self, text: str, reservation: Reservation | None = None) -> None:
        """Put a warning into the launcher's output and the summary, once for the group, and ``reservation`` into the verdict."""
        if self.settings.group_rank == 0:
            self.emit("warning", **warning_fields(text, reservation))

    def emit(self, kind: str, **fields: Any) -> None:
        """Log an event, also after the Manager has shut down."""
        for listener in self.listeners:
            listener(kind, fields)
        if self.has_left:
            exit_report.emit_after_shutdown(self.settings, kind, **fields)
        else:
            self._runtime.events.emit(kind, **fields)

    @property
    def is_leaving(self) -> bool:
        """Whether this rank knows that its group was asked to leave, or has left."""
        core = self._runtime.loop.core
        return core.leaving or core.ended

    @property
    def has_windows(self) -> bool:
        """Whether the weights change between two commits, as with DiLoCo."""
        return self._status.windowed

    def moment(self, omitted: tuple[str, ...]) -> Moment:
        """Return the state as it is now, without the ``omitted`` sources."""
        return Moment(self._runtime.state, self._runtime.loop.core.head, self.progress(), omitted)

    def busy(self, activity: str) -> AbstractContextManager[object]:
        """Like ``Manager.busy``, at any time."""
        return (
            self._manager.busy(activity)
            if self._status.started and not self.has_left
            else contextlib.nullcontext()
        )

    def check_all_ranks(self, advice: str) -> None:
        """Wait for the other ranks. Raise ManagerError with ``advice`` if they have continued without this call."""
        self.group(None, advice=advice)

    def all_ranks_are_between_steps(self) -> bool:
        """Call once, after an exception. Return whether all ranks have had one, and none of them within a step."""
        exchange = GroupExchange(self._runtime, "exception")
        try:
            return not any(exchange(self.is_in_step, self._runtime.timeouts.current.shutdown_ms))
        except (ManagerError, RuntimeError):
            return False

    def disk_saved(self, head: Head) -> None:
        """Like ``Manager.disk_saved``, at any time."""
        self.step_on_disk = head.step
        if not self.has_left:
            self._manager.disk_saved(head)

    def weights_probe(self) -> object:
        """Return a sample of the trained weights."""
        return self._sample(self._probed_indices())

    def watch_weights(self) -> Callable[[], bool]:
        """Return a function that tells whether the script has since replaced the weights, for example by their average."""
        indices = self._probed_indices()  # A script may switch requires_grad within a step.
        before = self._sample(indices)
        return lambda: self._sample(indices) != before

    def weights(self) -> list[torch.Tensor]:
        """Return the parameters of the wrapped models."""
        return [tensor for part in self._status.attached for _, tensor in part.held_parameters()]

    def _probed_indices(self) -> set[int]:
        weights = self.weights()
        trained = [index for index, tensor in enumerate(weights) if tensor.requires_grad]
        candidates = trained or range(len(weights))
        return set(candidates[:: max(1, len(candidates) // _PROBED_TENSORS)])

    @torch.no_grad()
    def _sample(self, indices: set[int]) -> str:
        chosen = [tensor for index, tensor in enumerate(self.weights()) if index in indices]
        return repr(
            [leaf.flatten()[:_PROBED_VALUES].tolist() for tensor in chosen for leaf in leaves(tensor)]
        )
