"""The Manager: what a training script holds in its hand."""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from types import FrameType
from typing import Any, Literal

import torch
import xxhash
from torch.distributed import Store, TCPStore

from lighthouse.events import EventLog
from lighthouse.messages import Head, Progress
from lighthouse.security import Security
from lighthouse.strangers import raise_descriptor_limit
from lighthouse.timeouts import Timeouts
from torchft_plus.manager import process_end
from torchft_plus.manager.agent import Agent, LeaderAgent, RankAgent
from torchft_plus.manager.desk import Desk
from torchft_plus.manager.fetcher import Fetcher
from torchft_plus.manager.healing import Healing
from torchft_plus.manager.lanes import LaneBuilder, serve_store
from torchft_plus.manager.loops import TrainingLoops
from torchft_plus.manager.mailbox import Mailbox
from torchft_plus.manager.make_sentinel import make_sentinel
from torchft_plus.manager.outcome import Left, ManagerError, RegistrationError, StepOutcome, StepPlan
from torchft_plus.manager.pace import Pace
from torchft_plus.manager.process_end import end_with_process
from torchft_plus.manager.readers import Reader, Readers
from torchft_plus.manager.settings import Settings, SettingsError
from torchft_plus.manager.step_data import DataOfSteps, StepData
from torchft_plus.manager.step_loop import StepLoop
from torchft_plus.manager.step_votes import OpenedBy
from torchft_plus.manager.torchft_names import WorldSizeMode, timeout_of
from torchft_plus.manager.transport import join_address, split_address
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.process_group.wrappers import ProcessGroup
from torchft_plus.reduce.recorded import RecordedOperations
from torchft_plus.reduce.reduction import AttachedReduction
from torchft_plus.state.catch_up import CatchUp
from torchft_plus.state.registry import StateRegistry
from torchft_plus.state.schedulers import instances_of
from torchft_plus.state.server import StateServer

logger = logging.getLogger(__name__)

DEFAULT_CATCH_UP_STEPS = 64


END_MS = 500
"""Patience of a process that ends, for each of its parts."""


class Manager(TrainingLoops):
    """Runs one rank of a replica group through steps that commit in a quorum.

    The names are torchft's where it has them. One step is::

        manager.start_quorum()            # Optimizer.zero_grad asks for it, or the first forward does it
        loss = model(batch).sum()
        loss.backward()                   # DistributedDataParallel(manager, model) posts gradients meanwhile
        if manager.should_commit():       # Optimizer.step does it
            optimizer.step()

    A peer's death costs no computed gradient: ``should_commit`` reduces it again among those who are left. A group that
    lacks the state takes part with zeros until it has fetched it from the others and replayed what they did meanwhile.

    Args:
        pg: process group between replicas, for example ``ProcessGroupGloo()``.
        load_state_dict, state_dict: torchft's callables for user state (tensors and plain values, nested); state can
            also be registered at ``manager.state``.
        min_replica_size: fewest replica groups that may train.
        use_async_quorum: accepted for torchft's sake; a running quorum is never asked again, so there is nothing to wait for.
        timeout: the one knob: how long a healthy group may keep the others waiting. Default 60 s.
            ``TORCHFT_TIMEOUT_SEC`` goes before it, and the Lighthouse's ``timeout_ms`` before both, each with a warning.
        quorum_timeout, connect_timeout, heartbeat_interval, quorum_retries: accepted for torchft's sake; all follows from
            ``timeout``.
        rank, world_size: inside the group; default ``RANK`` and ``WORLD_SIZE``.
        world_size_mode: only ``DYNAMIC``.
        store_addr, store_port: the group's store; default ``MASTER_ADDR`` and ``MASTER_PORT``.
        lighthouse_addr: "host:port"; default ``TORCHFT_LIGHTHOUSE``.
        replica_id: stable name of this group; default ``REPLICA_ID``, else a random one.
        port: accepted for torchft's sake; free ports are taken.
        hostname: address to bind and to advertise; default the interface that leads to the Lighthouse.
        checkpoint_transport: accepted for torchft's sake; state goes over the Manager's own server.
        init_sync: accepted for torchft's sake; groups that begin with equal state copy nothing, others do.
        max_retries: so many steps in a row may be refused, or skipped as ``replaced``, before ``should_commit`` raises.
        job_id: several jobs may share a Lighthouse.
        outage_limit: how long training goes on without a word from the Lighthouse. Default 1 h; the Lighthouse's holds.
        busy_timeout: a group that is ``busy``, or hangs, for so long while it is waited for ends (status 75). Default 30 min.
        max_nonfinite_steps: after so many steps in a row with infinite or NaN gradients this group ends (status 75); the
            run, if no group had finite ones (77). Default 10.
        catch_up_max_steps: how many steps a joiner may record while it fetches.
        digest_every: the sentinel compares all of the state with that of the other groups within so many commits; 1: at
            each; 0: never; None: as often as a thousandth of the time allows.
        on_divergence: what happens if replicas differ and no majority says who is right: "end" (status 76), or "warn".
        handle_sigterm: SIGTERM and SIGHUP finish the step, or end a wait, and raise ``Left``.
        security: token and TLS of the run; default ``TORCHFT_PLUS_TOKEN``, ``TORCHFT_PLUS_TLS_CERT`` and so on.

    Raises:
        SettingsError: an argument or a variable is missing or wrong.
    """

    def __init__(
        self,
        pg: ProcessGroup,
        load_state_dict: Callable[[Any], None] | None = None,
        state_dict: Callable[[], Any] | None = None,
        min_replica_size: int = 1,
        use_async_quorum: bool = True,
        timeout: timedelta | None = None,
        quorum_timeout: timedelta | None = None,
        connect_timeout: timedelta | None = None,
        rank: int | None = None,
        world_size: int | None = None,
        world_size_mode: WorldSizeMode = WorldSizeMode.DYNAMIC,
        store_addr: str | None = None,
        store_port: int | None = None,
        lighthouse_addr: str | None = None,
        replica_id: str | None = None,
        port: int | None = None,
        hostname: str | None = None,
        heartbeat_interval: timedelta | None = None,
        checkpoint_transport: object = None,
        init_sync: bool = True,
        max_retries: int | None = None,
        quorum_retries: int = 0,
        *,
        job_id: str | None = None,
        outage_limit: timedelta | None = None,
        busy_timeout: timedelta | None = None,
        max_nonfinite_steps: int | None = None,
        catch_up_max_steps: int = DEFAULT_CATCH_UP_STEPS,
        digest_every: int | None = None,
        on_divergence: Literal["end", "warn"] = "end",
        handle_sigterm: bool = True,
        security: Security | None = None,
    ) -> None:
        super().__init__()
        del use_async_quorum, quorum_timeout, connect_timeout, port, heartbeat_interval
        del checkpoint_transport, init_sync, quorum_retries
        if world_size_mode is not WorldSizeMode.DYNAMIC:
            raise SettingsError(
                f"world_size_mode is {world_size_mode.name}: only DYNAMIC is offered; for spare processes that take over "
                "see launch.spares in docs/configuration.md"
            )
        settings = Settings.resolve(
            min_replica_size=min_replica_size,
            replica_id=replica_id,
            lighthouse_address=lighthouse_addr,
            job_id=job_id,
            group_rank=rank,
            group_world_size=world_size,
            store_host=store_addr,
            store_port=store_port,
            bind_host=hostname,
            timeout_ms=_to_ms(timeout_of(timeout)),
            outage_limit_ms=_to_ms(outage_limit),
            busy_timeout_ms=_to_ms(busy_timeout),
            max_nonfinite_steps=max_nonfinite_steps,
            security=security,
        )
        raise_descriptor_limit()
        self._settings = settings
        self._pg = pg
        self._counter = 0
        self._phase = "start"
        self._started = False
        self._in_step = False
        self._last: StepOutcome | None = None
        self._early: StepOutcome | None = None
        """How the running step ended, if its backward finished it."""
        self._batches = self._refusals = 0
        self._max_retries = max_retries
        self._weight = 1.0
        self._positions: dict[str, int] = {}
        self._shut = False
        self._windowed = False
        self._unapplied = False
        """The last step was committed, and no wrapped optimizer has stepped since."""
        name = f"{settings.replica_id}.{settings.group_rank}"
        self.events = EventLog.from_environment(name, name)
        """This rank's event log."""
        self.events.emit(
            "start",
            pid=os.getpid(),
            group_rank=settings.group_rank,
            group_world_size=settings.group_world_size,
            incarnation=settings.incarnation,
        )
        self._data = StepData(self.events)
        self.state = StateRegistry(shard=f"rank {settings.group_rank} of {settings.group_world_size}")
        """Everything that a joiner must receive."""
        self.state.register_values("torchft_plus", self._get_values, self._set_values)
        self.state.watchlist.kept = lambda: [one for part in self._attached for one in part.kept_buffers()]
        self.state.kept_at_boundary = lambda: [
            pair for part in self._attached for pair in part.buffers_at_boundary()
        ]
        if state_dict is not None and load_state_dict is not None:
            self.set_state_dict_fns(load_state_dict, state_dict)
        timeouts = settings.timeouts
        self._mailbox = Mailbox()
        self._readers = Readers(settings.group_rank, self._mailbox.wake)
        self._activity = ""
        self.state.on_manifest = self._mailbox.wake
        self._server = StateServer(
            self.state,
            bind=join_address(settings.bind_host, 0),
            transfer_stall_ms=timeouts.transfer_stall_ms,
            security=settings.security,
        )
        logger.info("%s serves its state at %s", name, self._server.address)
        self.catch_up = CatchUp(self.state, catch_up_max_steps)
        self.catch_up.buffers = lambda: [one for part in self._attached for one in part.reduced_buffers()]
        self._pace = Pace()
        self._recorded = RecordedOperations()
        self._attached: list[AttachedReduction] = []
        self._lanes = LaneBuilder(
            pg.backend(),
            settings.job_id,
            settings.group_rank,
            timeouts,
            lambda report: self._agent.report(pb.RankFrame(configured=report)),
            self._mailbox.wake,
        )
        self._fetcher = Fetcher(
            self.state,
            timeouts.transfer_stall_ms,
            self.events,
            lambda reason: self._healing.fetch_failed(reason),
            self._mailbox.wake,
            settings.security,
        )
        self._sentinel = make_sentinel(self.state, digest_every, on_divergence, self.events)
        desk = Desk(self._mailbox, self._lanes, self._server, self._adopt_timeout)
        self._agent = self._make_agent(desk)
        self._loop = StepLoop(
            self._agent,
            self._mailbox,
            self._lanes,
            self._fetcher,
            self.catch_up,
            self._server,
            self._recorded,
            self._sentinel,
        )
        self._healing = Healing(
            self.state,
            self.catch_up,
            self._loop,
            self._fetcher,
            self._readers,
            self._agent,
            timeouts.transfer_stall_ms,
        )
        self._agent.start(2 * timeouts.timeout_ms)
        end_with_process(self)
        if handle_sigterm and threading.current_thread() is threading.main_thread():
            process_end.handle_sigterm(self._on_sigterm)

    # --- the step --------------------------------------------------------------------------------------------------

    def attach(self, reduction: AttachedReduction) -> None:
        """Make ``reduction`` part of every step. Before the first step."""
        if self._started:
            raise ManagerError("attach() after the first step: wrap the model before training starts")
        if self._attached:
            reduction.follow(self._attached[-1])
        self._recorded.follow(reduction)
        self._attached.append(reduction)
        self._coverage.attach(parameter for _, parameter in reduction.held_parameters())
        self._loop.reductions.append(reduction)

    # --- windows of inner steps (DiLoCo, LocalSGD) -----------------------------------------------------------------

    def use_windows(self) -> None:
        """A step is a window of many inner steps. Before the first one.

        A change of membership then happens at once, and not only at the end of the window; a group that is behind waits
        for its state between two syncs, and takes part in one only if the others have come there.
        """
        if self._started:
            raise ManagerError("use_windows() after the first step: decide before training starts")
        self._windowed = True

    def inner_step_done(self) -> None:
        """This process moves: nobody takes it for one that stands still. A joiner may read the state of the last sync."""
        self._touch("compute")
        if not self._loop.behind:
            self._server.publish(self._loop.head)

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
        return self._loop.poll(poll, self._settings.timeouts.timeout_ms)

    def leave_if_told(self) -> None:
        """Between two inner steps: after SIGTERM raise ``Left`` here, and not after the sync. Collective as ``window_is_due``."""
        if self._loop.poll(pb.RankPoll(to_leave=True), self._settings.timeouts.timeout_ms):
            self._loop.ended = True
            raise Left

    def launch_step(self, weight: float) -> None:
        """The window's inputs are complete: begin to reduce them. ``finish_step`` waits for the result.

        Args:
            weight: contribution of this group; 0 contributes nothing.
        """
        if not self._in_step:
            raise ManagerError("launch_step() without start_step()")
        self._agent.weight = weight
        self._loop.launch(weight)

    # --- contribution ----------------------------------------------------------------------------------------------

    def set_weight(self, weight: float) -> None:
        """Contribution weight of this group from the next step on (default 1): averages are weighted by it."""
        if not 0 <= weight < float("inf"):
            raise ValueError(f"weight is {weight}: it must be a finite number, 0 or more")
        self._weight = self._agent.weight = weight

    def start_step(self) -> StepPlan:
        """A step starts: before the forward. Blocks only for the first quorum, and in lock-step while behind."""
        return self.open_step(OpenedBy.CALL)

    def open_step(self, opened_by: OpenedBy) -> StepPlan:
        """As ``start_step``. Within a backward (``GRADIENT``) no state is taken up: its graph holds the old one."""
        self._touch("start")
        if not self.state.holds_state and not self._loop.behind and self._started:
            raise ManagerError(
                "the step before this one left the state half changed: this group ends, and gets it from others"
            )
        self._healing.end_if_it_fails_for_ever()
        self._pace.step_begins(time.monotonic())
        if self._loop.leaving and self._loop.may_leave(self._settings.timeouts.shutdown_ms):
            self._compare_last_state()
            raise Left
        if not self._started:
            self._first_start()
        if self._loop.quorum is None:
            self._loop.wait_first_quorum(self._first_quorum_timeout_s)
        elif self._in_step:
            self._loop.start_over()
        if not self._windowed:
            last = self._last
            self._healing.see(self.state.movement.boundary(applied=last is not None and last.applied))
        if self._unapplied and self._loop.behind:
            self._healing.record([])  # the script left it out, as on every other group: a scaler's skip, say
        caught_up, was_behind = False, self._loop.behind
        if was_behind and opened_by is not OpenedBy.GRADIENT:
            caught_up = self._catch_up()
        elif was_behind and self._fetcher.report is not None:
            raise ManagerError(
                "this group has received the state of the others, and cannot take it up, because its steps begin within a "
                "backward: call the DistributedDataParallel itself, and not its module"
            )
        if not (self._in_step or self._loop.behind or opened_by is OpenedBy.GRADIENT):
            # (once a gradient arrives, a forward may have changed this group's buffers)
            self._sentinel.step_begins(self._loop.head, self._loop.digest_slices)
        if not self._windowed:
            self.state.movement.begin(behind=self._loop.behind, replayed=was_behind)
        self._early, self._unapplied = None, False
        self._votes.opens(opened_by)
        self._coverage.begin()
        self._data.begin(self._loop, self._weight)
        self._error_begins()
        self._install_lane()
        self._in_step = True
        self._touch("compute")
        self._pace.compute_begins(time.monotonic())
        return StepPlan(self._loop.head.step + 1, self._loop.behind, caught_up)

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
        if not self._in_step:
            raise ManagerError("finish_step() without start_step()")
        self._touch("reduce")
        self._pace.compute_ends(time.monotonic())
        senders = max(self._settings.group_world_size, self.num_participants())
        reader_states = [] if self._loop.behind else self._readers.news(senders)
        outcome = self._data.finish(self._loop, scalars or {}, positions or {}, reader_states)
        self._in_step = False
        self._last = outcome
        self._votes.finished()
        self._touch("apply")
        self._unapplied = outcome.applied
        if outcome.refused:
            self._refusals += 1
            return outcome
        if outcome.behind:
            # Plain values of the base come before anything is recorded; they never come again.
            self._healing.begin_recording()
            if outcome.skipped:
                self._healing.record([])
        self._data.tell_skipped(outcome, self._positions)
        self._positions.update(outcome.positions)
        self._readers.committed(outcome.reader_states)
        if outcome.replaced:
            self._refusals += 1
        else:
            self._batches += outcome.contributors
        return outcome

    def record_or_step(
        self,
        optimizers: list[torch.optim.Optimizer],
        step: Callable[[], Any],
        container: torch.optim.Optimizer | None = None,
    ) -> Any:
        """Run ``step``, or record it if this group is behind and has no state to apply it to.

        Args:
            optimizers: whose parameters ``step`` changes, in the order of their steps.
            step: makes the step.
            container: whose ``step`` calls those of ``optimizers``, and may have hooks of its own; None: there is none.

        Raises:
            BaseException: what ``step`` raises. The state is half changed then: nobody is given it, there is no digest of
                it, and training cannot go on.
        """
        movement = self.state.movement
        if not self._windowed:
            self._healing.see(movement.before_step())
        if self._loop.behind:
            result = None
            self._healing.record(optimizers, container)
        else:
            try:
                with self._sentinel.applying():
                    result = step()
            except BaseException as error:
                self._tear(
                    f"the optimizer's step {self._loop.head.step} ended by {type(error).__name__} half way"
                )
                raise
        self._unapplied = False
        if not self._windowed:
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
        self._touch(self._phase)
        self._loop.busy(self._activity)
        try:
            yield
        finally:
            self._activity = outer
            self._touch(self._phase)
            self._loop.busy(outer)

    # --- where this group stands -------------------------------------------------------------------------------------

    def quorum_id(self) -> int:
        """Id of the current quorum, 0 before the first."""
        return 0 if self._loop.quorum is None else self._loop.quorum.quorum_id

    def refusals(self) -> int:
        """Steps of this process that were not committed."""
        return self._refusals

    def head(self) -> Head:
        """Where this group stands: step and the quorum that committed it."""
        return self._loop.head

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
        if self._started:
            raise ManagerError("restore_head() after the first step")
        self._loop.head = head
        self._positions.update(positions or {})
        self._readers.set_values(reader_states or {})
        if isinstance(self._agent, LeaderAgent):
            self._agent.set_head(head, head)

    def rely_on_peers(self) -> None:
        """A checkpoint was not loaded, because other groups hold something newer. Before the first step.

        Training never goes on from what this process holds now: if the others are lost first, it ends, to be started again.
        """
        if isinstance(self._agent, LeaderAgent):
            self._agent.has_state = False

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
        self._tell_end()
        timeout_ms = self._settings.timeouts.shutdown_ms if wait else 0
        self._compare_last_state()
        self._sentinel.close()
        if isinstance(self._agent, LeaderAgent):
            self._agent.leave_idle()
        if self._started and wait and not self._loop.ended and not self._loop.wait_left(timeout_ms):
            logger.warning("the Lighthouse did not confirm that %s left", self._settings.replica_id)
        self._agent.report(pb.RankFrame(bye=pb.RankBye()))
        self._close(max(timeout_ms, 1_000))

    def end(self, reason: str | None) -> None:
        """The process ends without ``shutdown``: give the group up, so that the others go on at once.

        The ranks of the group hear it from their leader, the other groups and the Lighthouse from this rank's connections;
        the Lighthouse also by a word, so that it does not wait for this process to come back.

        Args:
            reason: the exception that ends it, if there is one.
        """
        if self._shut:
            return
        self._shut = True
        if reason is not None:
            self.events.emit("fatal", reason=reason)
        self._tell_end()
        self._sentinel.close()
        if self._loop.ended and reason is None:
            self._agent.report(pb.RankFrame(bye=pb.RankBye()))
        lane = self._lanes.current()
        if lane is not None:
            lane.abort("the process ends")
        self._agent.close(END_MS, in_good_order=reason is None)
        if isinstance(self._agent, LeaderAgent):
            self._agent.report_end(END_MS)
        self._close(END_MS)

    def _compare_last_state(self) -> None:
        if self._started and not (self._loop.behind or self._in_step or (self._unapplied and self._wrapped)):
            self._sentinel.whole(self._loop.head)

    def _tell_end(self) -> None:
        """Exit status 0 does not tell a launcher whether the script was done, or was made to leave."""
        self.events.emit("end", step=self._loop.head.step, done=not self._loop.ended)

    def _close(self, timeout_ms: int) -> None:
        self._loop.close(timeout_ms)
        self._agent.close(timeout_ms)
        self._fetcher.close(timeout_ms)
        self._readers.close(min(timeout_ms, END_MS))
        self._lanes.close(timeout_ms)
        self._server.close()
        self._pg.shutdown()
        self.events.close()

    # --- inside ------------------------------------------------------------------------------------------------------

    def _make_agent(self, desk: Desk) -> Agent:
        settings = self._settings
        wait = timedelta(milliseconds=settings.timeouts.timeout_ms)
        store: Store | None = None
        if settings.group_world_size > 1:
            host, port = split_address(settings.store_address)
            store = TCPStore(host, port, is_master=False, timeout=wait)
        if settings.group_rank > 0:
            assert store is not None
            return RankAgent(settings, desk, self.events, store)
        self._lane_store, address = serve_store(settings.bind_host, settings.timeouts.timeout_ms)
        return LeaderAgent(settings, desk, self.events, store, address, self._progress)

    def _adopt_timeout(self, timeout_ms: int) -> None:
        """The Lighthouse has said its own (agent thread)."""
        timeouts = self._lanes.timeouts = Timeouts(
            timeout_ms, max(timeout_ms, self._settings.timeouts.outage_limit_ms)
        )
        self._settings = replace(self._settings, timeouts=timeouts)
        self._server.stall_ms = self._fetcher.stall_ms = self._healing.stall_ms = timeouts.transfer_stall_ms

    def _first_start(self) -> None:
        if self._windowed and self._data:
            raise ManagerError(
                "data that follows the steps gives each one its batch, and a window of inner steps (DiLoCo, LocalSGD) takes"
                " many: read it by DistributedSampler, and finish_step(positions=...) if its place is to be kept"
            )
        self._register_user_state()
        self._refuse_unregistered()
        if self._models and any(scaler.is_enabled() for scaler in instances_of(torch.amp.GradScaler)):
            for model in self._models:
                model.leave_overflows_to_scaler()
        self._readers.seek_now()
        self._started = True
        self._healing.start(windowed=self._windowed)
        ready = pb.RankReady(
            initial_digest=self.state.digest(),
            layout_digest=self._layout_digest(),
            state_address=self._server.address,
            windowed=self._windowed,
        )
        self._agent.report(pb.RankFrame(ready=ready))

    def _refuse_unregistered(self) -> None:
        """A group that comes back would be level with parameters of its own, and nobody would see it."""
        for reduction in self._attached:
            missing = self.state.missing(reduction.reduced_parameters())
            if missing:
                raise RegistrationError(
                    f"parameter {missing[0]!r} and {len(missing) - 1} others are averaged but not registered, so a group "
                    'that comes back would not receive them: call manager.state.register_module("model", model) '
                    "before the first step"
                )
        if (name := self.state.expanded()) is not None:
            raise RegistrationError(
                f"tensor {name!r} was expanded: several of its elements are one in memory, so a group that comes back"
                " could not receive it: make it with .clone(), or as a buffer with persistent=False"
            )

    def _layout_digest(self) -> str:
        """One word for all that replicas must have in common besides the state itself."""
        parts = [f"{name}={value}" for name, value in sorted(self.state.signature().items())]
        parts += [reduction.digest() for reduction in self._loop.reductions]
        return xxhash.xxh3_64("\n".join(parts).encode()).hexdigest()

    def _catch_up(self) -> bool:
        """At a boundary while behind. True if this group became level."""
        report = self._healing.stand_at_boundary(self._pace.spare_ms)
        if report is None:
            return False
        for reduction in self._attached:
            reduction.caught_up()
        steps, size_bytes = self.catch_up.peak
        if self._user_state and steps == 0:
            # The callables may load options that were saved at the start (TorchTitan caches them): those of now count.
            values = report.plan.manifest.values
            self.state.apply_values({name: values[name] for name in self._wrapped if name in values})
        self.events.emit("caught_up", step=self._loop.head.step, recorded_steps=steps, size_bytes=size_bytes)
        self._healing.is_level()
        return True

    def _tear(self, why: str) -> None:
        self.state.tear(why)
        self._server.withdraw()

    def _install_lane(self) -> None:
        lane = self._lanes.current()
        if lane is not None and self._pg.lane is not lane:
            self._pg.install(lane)

    def _get_values(self) -> dict[str, Any]:
        return {"batches": self._batches, "positions": dict(sorted(self._positions.items()))}

    def _set_values(self, values: dict[str, Any]) -> None:
        self._batches = int(values["batches"])
        self._positions = {str(name): int(position) for name, position in values["positions"].items()}

    def follow(self, data: DataOfSteps) -> None:
        """Let every step carry the positions of ``data``. Before the first step.

        Raises:
            ManagerError: after the first step.
        """
        if self._started:
            raise ManagerError("data is made after the first step: make it before training starts")
        self._data.add(data)

    def add_reader(self, reader: Reader) -> None:
        """Have the others keep the state of ``reader``; this group is level only with it in place. Before the first step."""
        readers = self._readers
        if not readers.all:
            self.state.register_values(
                "torchft_plus_readers", readers.get_values, readers.set_values, shared=False
            )
        readers.all.append(reader)

    @property
    def reader_states(self) -> dict[str, list[Any]]:
        """[position, JSON] by name: the last committed states of this rank's readers in all groups, for a checkpoint."""
        return self._readers.get_values()

    @property
    def positions(self) -> dict[str, int]:
        """Data positions of all groups that ever contributed, as of the last committed step."""
        return dict(self._positions)

    def _touch(self, phase: str) -> None:
        self._counter += 1
        self._phase = phase

    def _progress(self) -> Progress:
        return Progress(self._loop.head.step, self._phase, self._counter)

    def _on_sigterm(self, signum: int, frame: FrameType | None) -> None:
        del frame
        logger.info(
            "%s: %s finishes its step and leaves", signal.Signals(signum).name, self._settings.replica_id
        )
        if not self._started and not self._shut:
            self._loop.ended = True
            raise Left
        self._agent.report(pb.RankFrame(leave_wanted=pb.RankLeaveWanted()))


def _to_ms(time: timedelta | None) -> int | None:
    return None if time is None else int(time.total_seconds() * 1000)
