"""The native Manager: it runs one rank through steps that commit in a quorum."""

from __future__ import annotations

import logging
import signal
import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import Any

import torch

from lighthouse.common.messages import Head
from torchft_plus import standby
from torchft_plus.communicators.base import Backend
from torchft_plus.manager import process_end
from torchft_plus.manager.agent.leader import LeaderAgent
from torchft_plus.manager.core.border import MAX_WEIGHT
from torchft_plus.manager.core.topology import DEFAULT_SHAPE
from torchft_plus.manager.registration import describe, refuse_unregistered
from torchft_plus.manager.runtime import Runtime
from torchft_plus.manager.settings import Settings
from torchft_plus.manager.training.generators import GlobalGenerators
from torchft_plus.manager.training.outcome import Left, ManagerError, RegistrationError, StepOutcome, StepPlan
from torchft_plus.manager.training.pace import Pace
from torchft_plus.manager.training.readers import Reader
from torchft_plus.manager.training.shard_step import ShardStep
from torchft_plus.manager.training.step_data import DataOfSteps, StepData
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.reduce.reduction import AttachedReduction
from torchft_plus.state.errors import UnsupportedStateError
from torchft_plus.state.joiner.fetch import FetchReport
from torchft_plus.state.model.registry import StateRegistry

logger = logging.getLogger(__name__)


class Manager:
    """Runs one rank of a replica group. A step is ``start_step``, the computation, ``finish_step``, ``record_or_step``.

    Args:
        backend: makes the communicators between the groups.
        settings: of this rank.
        handle_sigterm: SIGTERM and SIGHUP finish the step, or end a wait, and raise ``Left``.

    Raises:
        SettingsError: a setting does not fit this host.
    """

    def __init__(self, backend: Backend, settings: Settings, handle_sigterm: bool = True) -> None:
        standby.wait_before_building()
        self.started = self.in_step = self.windowed = self._shut = False
        self.last_outcome: StepOutcome | None = None
        self.attached: list[AttachedReduction] = []
        self._refusals = 0
        self._weight = self._step_weight = 1.0
        self._warned_of_late_weight = False
        self._activity = ""
        self._unapplied = False
        """The last step was committed, and ``record_or_step`` has not been called since."""
        self._pace = Pace()
        self.state = StateRegistry(shard=f"rank {settings.group_rank} of {settings.group_world_size}")
        """Everything that a joiner must receive."""
        self.state.watchlist.kept = lambda: [one for part in self.attached for one in part.kept_buffers()]
        self.state.kept_at_boundary = lambda: [
            pair for part in self.attached for pair in part.buffers_at_boundary()
        ]
        self._runtime = Runtime(backend, settings, self.state)
        if standby.was_one():
            self._runtime.rely_on_peers()
        self._loop, self._agent, self._healing = (
            self._runtime.loop,
            self._runtime.agent,
            self._runtime.healing,
        )
        self.events = self._runtime.events
        """This rank's event log."""
        self._runtime.catch_up.buffers = lambda: [
            one for part in self.attached for one in part.reduced_buffers()
        ]
        self._data = StepData(self.events)
        self._generators = GlobalGenerators()
        self.state.register_values("torchft_plus", self._get_values, self._set_values)
        process_end.end_with_process(self)
        if handle_sigterm and threading.current_thread() is threading.main_thread():
            process_end.handle_sigterm(self._on_sigterm)

    # --- set-up ----------------------------------------------------------------------------------------------------

    def attach(self, reduction: AttachedReduction) -> None:
        """Make ``reduction`` part of every step. Before the first step."""
        if self.started:
            raise ManagerError("attach() after the first step: wrap the model before training starts")
        if self.attached:
            reduction.follow(self.attached[-1])
        self._runtime.recorded.follow(reduction)
        self.attached.append(reduction)
        self._loop.reductions.append(reduction)

    def follow(self, data: DataOfSteps) -> None:
        """Let every step carry the positions of ``data``. Before the first step.

        Raises:
            ManagerError: after the first step.
        """
        if self.started:
            raise ManagerError("data is made after the first step: make it before training starts")
        self._data.add(data)

    def add_reader(self, reader: Reader) -> None:
        """Have the others keep the state of ``reader``; this group is in sync only with it in place. Before the first step."""
        readers = self._runtime.readers
        if not readers.all:
            self.state.register_values(
                "torchft_plus_readers", readers.get_values, readers.set_values, shared=False
            )
        readers.all.append(reader)

    def use_shards(self, policy: pb.BatchPolicy) -> ShardStep:
        """Let the quorum say which micro-batches this group computes (see ``ConstantBatch``). Before the first step."""
        if self.started or self._loop.core.batch.shards:
            raise ManagerError(
                "a constant batch is set up twice, or after the first step: do it once, before"
            )
        self._loop.core.batch = policy
        return ShardStep(self._loop, self._runtime.touch)

    # --- windows of inner steps (DiLoCo, LocalSGD) -----------------------------------------------------------------

    def use_windows(self) -> None:
        """A step is a window of many inner steps. Before the first one.

        A change of membership then happens at once, and not only at the end of the window; a group that is catching up waits
        for its state between two syncs, and takes part in one only if the others have come there.
        """
        if self.started:
            raise ManagerError("use_windows() after the first step: decide before training starts")
        self.windowed = True

    def inner_step_done(self) -> None:
        """This process moves: nobody takes it for one that stands still. A joiner may read the state of the last sync."""
        self._runtime.touch("compute")
        if not self._loop.core.catching_up:
            self._runtime.server.publish(self._loop.core.head)

    def window_is_due(
        self, inner_steps: int, ready: bool = False, least_peers: int = 1, grace_ms: int = 0
    ) -> bool:
        """Does this window end here, because a rank is ``ready`` or others wait at their sync?

        Collective over the ranks of this group; costs a round trip inside it, and asks nobody else.

        Args:
            inner_steps: of this window so far; the same on every rank.
            ready: this rank wants it to end.
            least_peers: so many other groups must wait,
            grace_ms: for so long.

        Raises:
            ManagerError: another rank of this group did not come here within ``timeout_ms``.
        """
        poll = pb.RankPoll(count=inner_steps, ready=ready, least_peers=least_peers, grace_ms=grace_ms)
        return self._loop.poll(poll, self._runtime.settings.timeouts.timeout_ms)

    def leave_if_told(self) -> None:
        """Between two inner steps: after SIGTERM raise ``Left`` here, and not after the sync. Collective as ``window_is_due``."""
        if self._loop.poll(pb.RankPoll(to_leave=True), self._runtime.settings.timeouts.timeout_ms):
            self._loop.core.ended = True
            raise Left(self._runtime.mailbox.save_is_wanted)

    def launch_step(self, weight: float) -> None:
        """The window's inputs are complete: begin to reduce them. ``finish_step`` waits for the result.

        Args:
            weight: contribution of this group; 0 contributes nothing.
        """
        if not self.in_step:
            raise ManagerError("launch_step() without start_step()")
        self._loop.launch(weight)

    # --- the step --------------------------------------------------------------------------------------------------

    def set_weight(self, weight: float) -> None:
        """Set the weight of this rank's gradients in the averages (default 1). It holds until it is set again.

        It counts for the running step until that has its first gradient, and otherwise from the next step on. A group's
        weight is the mean of its ranks'.
        """
        weight = float(weight)
        if not 0 <= weight <= MAX_WEIGHT:
            raise ValueError(f"weight is {weight}: it must be a finite number from 0 to {MAX_WEIGHT}")
        self._weight = self._agent.weight = weight
        if self.windowed or not (self.in_step or self._unapplied) or weight == self._step_weight:
            return
        has_gradient = any(one.has_inputs() for one in self.attached)
        if self.in_step and not has_gradient and not any(one.has_posted() for one in self._loop.reductions):
            self._step_weight = weight
            self._loop.weigh(weight, at_once=True)
        elif self.attached and not self._warned_of_late_weight:
            self._warned_of_late_weight = True
            logger.warning(
                "set_weight() after the first gradient of a step counts from the next step on. If it is meant for this "
                "step, call it before the first backward"
            )

    def start_step(self) -> StepPlan:
        """A step starts: before the forward. Blocks only for the first quorum, and in lock-step while catching up."""
        return self._start_step()

    def _start_step(self, in_backward: bool = False, first_quorum_timeout_s: float | None = None) -> StepPlan:
        """Within a backward no state is taken up, because its graph holds the old one."""
        self._runtime.touch("start")
        if not self.state.holds_state and not self._loop.core.catching_up and self.started:
            raise ManagerError(
                "the step before this one left the state half changed: this group ends, and gets it from others"
            )
        self._healing.end_if_it_fails_for_ever()
        self._pace.step_begins(time.monotonic())
        if self._loop.core.leaving and self._loop.try_to_leave(self._runtime.settings.timeouts.shutdown_ms):
            self._compare_last_state()
            raise Left(self._runtime.mailbox.save_is_wanted)
        if not self.started:
            self._first_start()
        if self._loop.core.quorum is None:
            self._loop.wait_first_quorum(first_quorum_timeout_s)
        elif self.in_step:
            self._loop.start_over()
        if not (self.in_step or self._loop.core.catching_up or in_backward):
            self.state.check(self._loop.core.head.step)
        if not self.windowed:
            last = self.last_outcome
            self._healing.see(self.state.movement.boundary(applied=last is not None and last.applied))
        if self._unapplied and self._loop.core.catching_up:
            # The script left the update out, as on all groups (a scaler's skip).
            self._healing.record([], averaged=True)
        report, was_catching_up = None, self._loop.core.catching_up
        if was_catching_up and not in_backward:
            if (report := self._healing.stand_at_boundary(self._pace.spare_ms)) is not None:
                self._caught_up(report)
        elif was_catching_up and self._runtime.fetcher.report is not None:
            raise ManagerError(
                "this group has received the state of the others, and cannot take it up, because its steps begin within a "
                "backward: call the DistributedDataParallel itself, and not its module"
            )
        if not (self.in_step or self._loop.core.catching_up or in_backward):
            # Once a gradient arrives, a forward may have changed this group's buffers.
            self._runtime.sentinel.step_begins(self._loop.core.head, self._loop.core.digest_slices)
            self._generators.step_begins(self._loop.core.head.step)
        if not self.windowed:
            self.state.movement.begin(catching_up=self._loop.core.catching_up, replayed=was_catching_up)
        self._unapplied = False
        self._step_weight = self._weight
        self._data.begin(self._loop, self._weight)
        self.in_step = True
        self._runtime.touch("compute")
        self._pace.compute_begins(time.monotonic())
        core = self._loop.core
        return StepPlan(core.head.step + 1, core.catching_up, report is not None, core.shards)

    def report_error(self, e: Exception) -> None:
        """Abstain from the running step. Its batch is given again, unless ``e`` is a ``FloatingPointError``."""
        self._loop.core.abstain(str(e), finite=not isinstance(e, FloatingPointError))

    def finish_step(
        self, scalars: Mapping[str, float] | None = None, positions: Mapping[str, int] | None = None
    ) -> StepOutcome:
        """All gradients are computed: average them in the quorum, vote, and learn what to do.

        Args:
            scalars: plain numbers to be summed over the ranks of all contributing groups (a loss, token counts).
            positions: this group's data positions after this step, by a name that is unique to its data.

        Raises:
            ManagerError: this group cannot go on.
        """
        if not self.in_step:
            raise ManagerError("finish_step() without start_step()")
        self._runtime.touch("reduce")
        self._pace.compute_ends(time.monotonic())
        senders = DEFAULT_SHAPE.ranks_in_a_frame(self._runtime.settings.group_world_size, self.quorum_size())
        reader_states = [] if self._loop.core.catching_up else self._runtime.readers.news(senders)
        outcome = self._data.finish(self._loop, scalars or {}, positions or {}, reader_states)
        if outcome.top_up:
            return outcome
        self.in_step = False
        self.last_outcome = outcome
        self._runtime.touch("apply")
        self._unapplied = outcome.applied
        if outcome.refused:
            self._refusals += 1
            return outcome
        if outcome.catching_up:
            # Plain values of the base come before anything is recorded; they never come again.
            self._healing.begin_recording()
            if outcome.skipped:
                self._healing.record([])
        elif outcome.applied and not self.windowed:
            self._generators.update_begins()
        self._data.commit(outcome)
        self._runtime.readers.committed(outcome.reader_states)
        if outcome.replaced:
            self._refusals += 1
        return outcome

    def record_or_step(
        self,
        optimizers: list[torch.optim.Optimizer],
        step: Callable[[], Any],
        container: torch.optim.Optimizer | None = None,
    ) -> Any:
        """Run ``step``, or record it if this group is catching up and has no state to apply it to.

        Args:
            optimizers: whose parameters ``step`` changes, in the order of their steps.
            step: makes the step.
            container: whose ``step`` calls those of ``optimizers``, and may have hooks of its own; None: there is none.

        Raises:
            BaseException: what ``step`` raises. The state is half changed then: nobody is given it, there is no digest of
                it, and training cannot go on.
        """
        movement = self.state.movement
        if not self.windowed:
            self._healing.see(movement.before_step())
        if self._loop.core.catching_up:
            result = None
            self._healing.record(optimizers, container)
        else:
            try:
                with self._runtime.sentinel.applying():
                    result = step()
            except BaseException as error:
                self.state.tear(
                    f"the optimizer's step {self._loop.core.head.step} ended by {type(error).__name__} half way"
                )
                self._runtime.server.withdraw()
                raise
            self._generators.optimizer_stepped()
        self._unapplied = False
        if not self.windowed:
            movement.after_step()
        return result

    @contextmanager
    def busy(self, activity: str = "busy") -> Generator[None]:
        """Within the block this rank takes no steps, for up to ``busy_timeout``: it saves or validates.

        Its state stays as it is, and nobody takes it for hung. Other groups that come to the end of their step go on without
        it if they can; then its next step is refused, and it catches up as after a restart. Any ranks of a group may call it.

        Args:
            activity: for logs and the summary: "saving".
        """
        outer, self._activity = self._activity, activity or "busy"
        self._runtime.touch()
        self._loop.busy(self._activity)
        try:
            yield
        finally:
            self._activity = outer
            self._runtime.touch()
            self._loop.busy(outer)

    # --- where this group stands -------------------------------------------------------------------------------------

    def current_step(self) -> int:
        """Number of committed steps; in a hook of an optimizer that is replayed, the step that it belongs to."""
        return (self._runtime.catch_up.replaying or self._loop.core.head).step

    def num_participants(self) -> int:
        """Members of the current quorum whose gradient counts (as of its formation, or of the last step)."""
        quorum = self._loop.core.quorum
        if self.last_outcome is not None and self.last_outcome.contributors:
            return self.last_outcome.contributors
        return 0 if quorum is None else quorum.contributors

    def participating_rank(self) -> int | None:
        """Replica rank in the quorum, None while catching up."""
        quorum = self._loop.core.quorum
        return None if quorum is None or self._loop.core.catching_up else quorum.replica_rank

    def is_participating(self) -> bool:
        """True if this group's gradients count."""
        return self._loop.core.quorum is not None and not self._loop.core.catching_up

    def replica_id(self) -> str:
        """Stable name of this group."""
        return self._runtime.settings.replica_id

    @property
    def positions(self) -> dict[str, int]:
        """Data positions of all groups that ever contributed, as of the last committed step."""
        return dict(self._data.positions)

    @property
    def reader_states(self) -> dict[str, list[Any]]:
        """[position, JSON] by name: the last committed states of this rank's readers in all groups, for a checkpoint."""
        return self._runtime.readers.get_values()

    def quorum_id(self) -> int:
        """Id of the current quorum, 0 before the first."""
        return 0 if self._loop.core.quorum is None else self._loop.core.quorum.quorum_id

    def quorum_size(self) -> int:
        """Members of the current quorum, joiners and hot spares included."""
        return 0 if self._loop.core.quorum is None else self._loop.core.quorum.replica_world_size

    def timeout_ms(self) -> int:
        """Return how long a group may keep the others waiting."""
        return self._runtime.settings.timeouts.timeout_ms

    def refusals(self) -> int:
        """Steps of this process that were not committed."""
        return self._refusals

    def head(self) -> Head:
        """Where this group stands: step and the quorum that committed it."""
        return self._loop.core.head

    def restore_head(
        self,
        head: Head,
        positions: Mapping[str, int] | None = None,
        reader_states: Mapping[str, Sequence[Any]] | None = None,
    ) -> None:
        """The state of ``head`` was loaded from disk. Before the first step.

        Args:
            head: whose state it is.
            positions: data positions as of then, by name.
            reader_states: this rank's ``reader_states`` as of then.
        """
        if self.started:
            raise ManagerError("restore_head() after the first step")
        self._loop.core.head = head
        self._data.positions.update(positions or {})
        self._runtime.readers.set_values(reader_states or {})
        if isinstance(self._agent, LeaderAgent):
            self._agent.set_head(head, head)

    def rely_on_peers(self) -> None:
        """Nothing was loaded or initialised, because other groups hold the state. Before the first step.

        Training never goes on from what this process holds now: if the others are lost first, it ends, to be started again.
        """
        self._runtime.rely_on_peers()

    def disk_saved(self, head: Head) -> None:
        """A checkpoint of ``head`` is complete on disk: it counts if all groups are lost."""
        if isinstance(self._agent, LeaderAgent):
            self._agent.disk_saved(head)

    def story(self) -> list[str]:
        """The last decisions of this group's leader, one sentence each (empty on other ranks)."""
        return self._agent.story() if isinstance(self._agent, LeaderAgent) else []

    def shutdown(self, wait: bool = True) -> None:
        """Leave the quorum in good order and end everything that this Manager started."""
        if self._shut:
            return
        self._shut = True
        self._agent.shutting_down = True
        self._tell_end()
        timeout_ms = self._runtime.settings.timeouts.shutdown_ms if wait else 0
        self._compare_last_state()
        self._runtime.leave(timeout_ms, confirmed=self.started and wait)

    def end(self, reason: str | None) -> None:
        """The process ends without ``shutdown``: give the group up, so that the others go on at once.

        The ranks of the group hear it from their leader, the other groups and the Lighthouse from this rank's connections;
        the Lighthouse also by a message, so that it does not wait for this process to come back.

        Args:
            reason: the exception that ends it, if there is one.
        """
        if self._shut:
            return
        self._shut = True
        self._tell_end(reason)
        if isinstance(process_end.unhandled_exception(), RegistrationError | UnsupportedStateError):
            # The other ranks are about to raise the same. They must not exit first with "a rank was lost".
            self._loop.core.ended, reason = True, None
        self._runtime.abandon(reason)

    def _compare_last_state(self) -> None:
        if self.started and not (self._loop.core.catching_up or self.in_step):
            self._runtime.sentinel.whole(self._loop.core.head)

    def _tell_end(self, exception: str | None = None) -> None:
        if exception is not None:
            self.events.emit("fatal", reason=exception)
        else:  # Exit status 0 does not tell a launcher whether the script was done, or was made to leave.
            self.events.emit("end", step=self._loop.core.head.step, done=not self._loop.core.ended)

    # --- inside ------------------------------------------------------------------------------------------------------

    def _get_values(self) -> dict[str, Any]:
        return self._data.get_values() | self._generators.get_values()

    def _set_values(self, values: dict[str, Any]) -> None:
        self._data.set_values(values)
        self._generators.set_values(values)

    def _first_start(self) -> None:
        if self.windowed and self._data:
            raise ManagerError(
                "data that follows the steps gives each one its batch, and a window of inner steps (DiLoCo, LocalSGD) takes"
                " many: read it by DistributedSampler, and finish_step(positions=...) if its place is to be kept"
            )
        refuse_unregistered(self.state, self.attached)
        self._runtime.readers.seek_now()
        ready = describe(self._runtime, self.state, self.attached, self.windowed)
        if standby.is_waiting():
            self._runtime.stand_by(ready, standby.wait)
        else:
            self._agent.report(pb.RankFrame(ready=ready))
        self.started = True

    def _caught_up(self, report: FetchReport) -> None:
        """The fetch of ``report`` has brought this group in sync."""
        for reduction in self.attached:
            reduction.caught_up()
        self._generators.caught_up(self._loop.core.head.step)
        steps, size_bytes = self._runtime.catch_up.peak
        self.events.emit(
            "caught_up", step=self._loop.core.head.step, recorded_steps=steps, size_bytes=size_bytes
        )
        self._healing.caught_up()

    def _on_sigterm(self, signum: int, frame: FrameType | None) -> None:
        del frame
        logger.info(
            "%s: %s finishes its step and leaves",
            signal.Signals(signum).name,
            self._runtime.settings.replica_id,
        )
        if not self.started and not self._shut:
            self._loop.core.ended = True
            raise Left(self._runtime.mailbox.save_is_wanted)
        self._agent.report(pb.RankFrame(leave_wanted=pb.RankLeaveWanted()))
