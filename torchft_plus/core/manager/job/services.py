"""The one interface between a front end and the Manager, beside its public methods. ``job_of(manager)`` returns it.

It builds one object for each role, and hands each the others that it uses. docs/architecture.md lists them. None of this is
public, so it may change in any release.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol, runtime_checkable

from torchft_plus.core.communicators.base import Communicator
from torchft_plus.core.manager.job.checkpoints import Checkpoints
from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.core.manager.job.group.exchange import GroupExchange
from torchft_plus.core.manager.job.group.replica_group import ReplicaGroup
from torchft_plus.core.manager.job.notes import Notes
from torchft_plus.core.manager.job.parts import RankParts
from torchft_plus.core.manager.job.peers.barriers import Barriers
from torchft_plus.core.manager.job.peers.peers import Peers
from torchft_plus.core.manager.job.peers.startup_barriers import STARTUP_BARRIERS
from torchft_plus.core.manager.job.peers.writer_role import WriterRole
from torchft_plus.core.manager.job.resuming.held_values import HeldValues
from torchft_plus.core.manager.job.resuming.resuming import Resuming
from torchft_plus.core.manager.job.run_record import RankRecord
from torchft_plus.core.manager.job.saves.comparison import SaveGate
from torchft_plus.core.manager.job.saves.saved_files import SavedFiles
from torchft_plus.core.manager.job.saves.saves import Saves
from torchft_plus.core.manager.job.saves.writer import SavingManager, Writer
from torchft_plus.core.manager.job.status import RankStatus
from torchft_plus.core.manager.job.training_end import TrainingEnd
from torchft_plus.core.manager.record_encoding import offered_in
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.manager.training.shard_step import StepCalls
from torchft_plus.core.manager.training.spike_support import NormHistory
from torchft_plus.core.manager.training.step_data import StepData
from torchft_plus.core.reduce.recorded import RecordedOperations

_BID = "bid for the writer's role"


class Overridable(SavingManager, Protocol):
    """The methods of the Manager that the services call, and that a user's subclass may override."""

    def require_state_from_peers(self) -> None: ...

    def shutdown(self) -> None: ...


@dataclass(frozen=True, slots=True)
class StepServices:
    """What a front end uses within a step."""

    data: StepData
    """The loaders whose positions are committed with each step."""
    calls: StepCalls
    """Assigns and weighs the step's micro-batches."""
    notes: Notes
    """Sends small values to the other groups with the step."""
    recorded: RecordedOperations
    """The reductions that the script starts by itself, as with ``Manager.allreduce``."""
    norms: NormHistory
    """The gradient norms of the last steps, against which a spike is detected."""
    current_communicator: Callable[[], Communicator | None]
    """Returns the communicator of the newest quorum, if it is usable."""


class JobServices:
    """One rank's services, by role.

    Args:
        status: the rank's progress.
        runtime: its runtime.
        manager: its Manager.
    """

    def __init__(self, status: RankStatus, runtime: Runtime, manager: Overridable) -> None:
        settings = runtime.settings
        self._loop = runtime.loop
        self.settings = settings
        self.status = status
        self.state = runtime.state
        self.parts = RankParts()
        self.step = StepServices(
            data=StepData(runtime.events),
            calls=StepCalls(runtime.loop, runtime.touch),
            notes=Notes(),
            recorded=runtime.recorded,
            norms=runtime.loop.norms,
            current_communicator=runtime.communicators.current,
        )
        self.record = RankRecord(runtime.readers, runtime.state)
        self.events = JobEvents(settings, status, runtime.events, runtime.loop.core.halt)
        self.differences = self.events.differences

        role = WriterRole(settings.replica_id)
        held_values = HeldValues()
        self.group = ReplicaGroup(settings, runtime.timeouts, role, partial(GroupExchange, runtime))
        self.writer = Writer(status, runtime.state, role, held_values, manager)
        barriers = Barriers(settings, runtime.timeouts, role, self.events.emit, self.writer.busy)
        STARTUP_BARRIERS.hand_over(barriers)
        # The Manager's methods are looked up at each call, because a script may replace them on its instance.
        self.peers = Peers(
            settings, status, role, self.group, barriers, self.events, lambda name: manager.phase(name)
        )

        files = SavedFiles(settings, self.writer, self.events, self.step.notes)
        files.restore()
        self.resuming = Resuming(
            settings,
            status,
            self.group,
            barriers,
            self.events,
            held_values,
            restore_files=files.restore,
            rely_on_peers=lambda: manager.require_state_from_peers(),
            forgo_own_state=runtime.rely_on_peers,
        )
        self.parts.add(self.resuming.fallback)
        gate = SaveGate(runtime, status, role, self.group, barriers, self.events)
        checkpoints = Checkpoints(
            settings, status, self.writer, self.group, barriers, self.events, files, gate
        )
        self.end = TrainingEnd(
            settings.replica_id,
            status,
            role,
            self.group,
            barriers,
            checkpoints,
            files,
            lambda: manager.shutdown(),
        )
        self.saves = Saves(checkpoints, files, self.end)

    def step_began(self, first_of_run: bool) -> None:
        """Tell the services that a step has begun, and bid for the writer's role. Only the Manager calls this."""
        core = self._loop.core
        role = self.writer.role
        self.status.is_in_step = True
        self.saves.files.step_began(core.head)
        if role.head is None:
            self.saves.files.start_is_over()
            # A restarted or resumed group writes only after a commit: its loop may still be skipping epochs.
            holds_state = first_of_run and not core.catching_up
            role.elect(core.quorum, core.head, holds_state, committed=False, bids={})
        bid = role.bid if self.settings.group_rank == 0 else None
        if bid is not None:
            self.step.notes.offer(_BID, [self.settings.replica_id, bid])
        # A script that saves only on rank 0 fails in the writer, or with every_group in its first save.
        may_fail = role.is_writer_group or not self.saves.checkpoints.any_written
        self.group.exchange.reach(core.head.step + 1, publish=may_fail)

    def step_finished(self, outcome: StepOutcome) -> None:
        """Elect the writer after a step has been committed or refused. Only the Manager calls this."""
        core = self._loop.core
        self.status.is_in_step = False
        holds_state = not (outcome.refused or core.catching_up)
        bids: dict[str, int] = dict(offered_in(outcome.scalars, _BID))
        self.writer.role.elect(core.quorum, core.head, holds_state, committed=True, bids=bids)
        self.saves.checkpoints.step_finished()


@runtime_checkable
class RunsJob(Protocol):
    """A Manager. The special method keeps the services out of its public members, as ``__fspath__`` does for a path."""

    def __job__(self) -> JobServices: ...


def job_of(manager: RunsJob) -> JobServices:
    """Return the services of ``manager``."""
    return manager.__job__()
