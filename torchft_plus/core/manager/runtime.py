"""The threads, servers and connections that support one rank's training thread, from start to shutdown."""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Callable, Sequence
from typing import NamedTuple

from torch import Tensor

from lighthouse.common.addresses import join_address
from lighthouse.common.events import EventLog
from lighthouse.common.unauthenticated import raise_descriptor_limit
from torchft_plus.core.communicators.base import Backend, carries_state
from torchft_plus.core.device.threads import note_training_thread
from torchft_plus.core.manager import surviving_rank
from torchft_plus.core.manager.control.communicator_builder import CommunicatorBuilder
from torchft_plus.core.manager.control.control_thread import ControlThread, RankControlThread
from torchft_plus.core.manager.control.dispatcher import Dispatcher
from torchft_plus.core.manager.control.event_relay import UnsentEvents
from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.control.mailbox import Mailbox
from torchft_plus.core.manager.control.system import SYSTEM, System
from torchft_plus.core.manager.control.thread_watch import ThreadWatch
from torchft_plus.core.manager.control.transfer_watch import TransferWatch
from torchft_plus.core.manager.end import exit_report
from torchft_plus.core.manager.rank_events import RankEvents
from torchft_plus.core.manager.settings import Settings, SharedTimeouts
from torchft_plus.core.manager.start import group_store, same_program
from torchft_plus.core.manager.start.state_settings import StateSettings, copy_room, why_only_downloads
from torchft_plus.core.manager.training.fetcher import Fetcher
from torchft_plus.core.manager.training.healing import Healing
from torchft_plus.core.manager.training.outcome import RegistrationError
from torchft_plus.core.manager.training.readers import Readers
from torchft_plus.core.manager.training.step_loop import StepLoop
from torchft_plus.core.process import deadlines, own_stacks, standby, succession
from torchft_plus.core.reduce.recorded import RecordedOperations
from torchft_plus.core.sentinel.sentinel import Sentinel
from torchft_plus.core.sentinel.whole_digest import WholeDigest
from torchft_plus.core.state.donor.server import StateServer
from torchft_plus.core.state.joiner.catch_up import CatchUp
from torchft_plus.core.state.model.registry import StateRegistry, follow_checks
from torchft_plus.core.state.transport.pieces import PieceTransport
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)


class StateParts(NamedTuple):
    """The components that touch tensors or files. The simulator replaces them with test doubles."""

    events: RankEvents
    server: StateServer
    catch_up: CatchUp
    sentinel: Sentinel
    whole_digest: WholeDigest
    piece_transport: PieceTransport | None


class Runtime:
    """Builds the components of a rank, connects and starts them, and shuts them down in the right order.

    Args:
        backend: Creates the communicator of each quorum.
        settings: This rank's settings.
        state: The state that the rank serves and fetches.
        system: Provides the clock, threads and network.
        reduced_buffers: Returns the model's buffers that every committed step sets.

    Raises:
        SettingsError: If a setting is invalid on this host.
    """

    def __init__(
        self,
        backend: Backend,
        settings: Settings,
        state: StateRegistry,
        system: System = SYSTEM,
        reduced_buffers: Callable[[], Sequence[Tensor]] = tuple,
    ) -> None:
        self._system = system
        self._reduced_buffers = reduced_buffers
        self.timeouts = SharedTimeouts(settings.timeouts)
        self.settings = settings
        self._backend = backend
        self._state = state
        self.has_state = True
        """Whether the run could start from this process's initial state. Only ``rely_on_peers`` clears it."""
        self.unsent_events = UnsentEvents()
        self.phase_listeners: list[Callable[[str | None], None]] = []
        """Called with the argument of each ``touch``, on the training thread."""
        self._touches = 0
        """The number of calls of ``touch``. Only the training thread changes it, and the control thread samples it."""
        self._phase = "start"
        """The last phase given to ``touch``."""
        self._state_network = ""
        """The name and speed of the interface that serves the state, for the ``start`` event."""

        parts = self._make_state_parts(state)
        self.events = parts.events
        self.server = parts.server
        self.catch_up = parts.catch_up
        self.sentinel = parts.sentinel

        # The components refer to each other, so lambdas stand in for the methods of those that are built later.
        self.mailbox = Mailbox(system)
        self.readers = Readers(settings.group_rank, self.mailbox.wake)
        state.on_manifest = self.mailbox.wake
        self.recorded = RecordedOperations()
        self.communicators = CommunicatorBuilder(
            backend,
            settings.bind_host,
            self.timeouts,
            lambda frame: self.control_thread.report(frame),
            self.mailbox.wake,
            lambda message: self.control_thread.group_lost(message),
            system,
            settings.build_timeout_ms,
            self.events.emit,
        )
        self.fetcher = Fetcher(
            state,
            self.timeouts,
            self.events,
            lambda reason: self.healing.fetch_failed(reason),
            self.mailbox.wake,
            settings.security,
            parts.piece_transport,
            system,
        )
        dispatcher = Dispatcher(
            self.mailbox,
            self.communicators,
            self.server,
            self.timeouts,
            self._report_overdue,
            self._hand_over,
        )
        self._progress = ThreadWatch(
            lambda: (self._phase, self._touches),
            lambda: self.loop.core,
            self.mailbox,
            self.timeouts,
            system.now_s,
        ).sample
        self.control_thread = self._make_control_thread(dispatcher)
        self.loop = StepLoop(
            self.control_thread,
            self.mailbox,
            self.communicators,
            self.fetcher,
            self.catch_up,
            self.server,
            self.recorded,
            self.sentinel,
            parts.whole_digest,
            system,
        )
        self.healing = Healing(
            state,
            self.catch_up,
            self.loop,
            self.fetcher,
            self.readers,
            self.control_thread,
            self.timeouts,
        )

        self.control_thread.start()
        self.control_thread.relay_events(self.unsent_events)
        transfers = TransferWatch(
            lambda: self.loop.core.head.step, self.communicators.current, lambda: self.fetcher.received_bytes
        )
        self.control_thread.watch_transfers(transfers.sample)

    # --- before the first step ---

    def rely_on_peers(self) -> None:
        """Declare that this group has no state to continue from. Call before the rank reports that it is ready."""
        self.has_state = False
        if isinstance(self.control_thread, LeaderControlThread):
            self.control_thread.has_state = False

    def prepare_recoveries(self, windowed: bool) -> None:
        """Find out how a joiner would get the state. Call once all state is registered and the backend is chosen."""
        transport = self.loop.transport
        self.healing.start(windowed=windowed)
        why_not = why_only_downloads(self.settings, carries_state(self._backend))
        transport.start(why_not, is_forced=self.settings.state_transport == "communicator")
        may_use_communicator = not why_not
        if may_use_communicator and not windowed:  # A download that ends within a window needs no copy.
            follow_checks(self._state, lambda tensors: transport.set_copy_room(copy_room(tensors)))

    def stand_by(self, ready: pb.RankReady, wait: Callable[[], object]) -> None:
        """Report ``ready`` as a standby, and take over when ``wait`` has returned (rule L9)."""
        leader = self.control_thread if isinstance(self.control_thread, LeaderControlThread) else None
        if leader is not None:
            leader.stands_by = True
        self.control_thread.report(pb.RankFrame(ready=ready))
        wait()
        self._begin_events(self.events)
        if leader is not None:
            leader.take_over()

    # --- while training ---

    @property
    def state(self) -> StateRegistry:
        """The state that this rank serves and fetches."""
        return self._state

    @property
    def stall_limit_ms(self) -> int:
        """How long a rank may keep the other ranks of its group waiting (rule M9)."""
        return max(self.settings.busy_timeout_ms, self.timeouts.current.timeout_ms)

    def touch(self, phase: str | None = None) -> None:
        """Record progress of the training thread, and its new ``phase`` if given. Heartbeats report both."""
        for listener in self.phase_listeners:
            listener(phase)
        self._touches += 1
        self._phase = phase or self._phase

    def _report_overdue(self, command: pb.OverdueCommand) -> None:
        self._system.report_overdue(self.events, command.step)

    def _hand_over(self, has_taken_over: bool) -> None:
        """Give up the group's event log, or take it over, because only one incarnation may write to it at a time."""
        if not has_taken_over:
            succession.hand_over(self.events, f"{self.settings.replica_id}.{self.settings.group_rank}")
        elif succession.overlaps():
            succession.take_over()
            self.events.close()
            self.events.share = self.unsent_events.put
            self._begin_events(self.events)
            # The report reads files, which the control thread must not do.
            self._system.spawn("program", lambda: same_program.report(self.settings, self.events))

    # --- the end ---

    def leave(self, timeout_ms: int, confirmed: bool) -> None:
        """Leave the quorum gracefully and close. If ``confirmed``, first wait for the Lighthouse's answer."""
        self.sentinel.close()
        self.control_thread.flush_events()
        if isinstance(self.control_thread, LeaderControlThread):
            self.control_thread.leave_idle()
        else:
            self.control_thread.report(pb.RankFrame(finished=pb.RankFinished()))
        if confirmed and not self.loop.core.ended:
            has_left = self.loop.wait_left(timeout_ms)
            if not has_left:
                logger.warning("the Lighthouse did not confirm that %s left", self.settings.replica_id)
        self.control_thread.report(pb.RankFrame(bye=pb.RankBye()))
        self._close(max(timeout_ms, 1_000))

    def abandon(self, reason: str | None) -> None:
        """Break all connections at once and close, because the process ends; ``reason`` is its exception, if any."""
        self.sentinel.close()
        self.control_thread.flush_events()
        if self.loop.core.ended and reason is None:
            self.control_thread.report(pb.RankFrame(bye=pb.RankBye()))
        communicator = self.communicators.current()
        if communicator is not None:
            communicator.abort("the process is exiting")
        self.control_thread.close(deadlines.COMPONENT_ENDS_MS, gracefully=reason is None)
        if isinstance(self.control_thread, LeaderControlThread):
            self.control_thread.report_end(deadlines.COMPONENT_ENDS_MS)
        self._close(deadlines.COMPONENT_ENDS_MS)
        if surviving_rank.is_unwinding():
            surviving_rank.keep_shard(self._state, self.loop.core.head)

    def _close(self, timeout_ms: int) -> None:
        self.loop.close(timeout_ms)
        self.control_thread.close(timeout_ms)
        self.fetcher.close(timeout_ms)
        self.readers.close(min(timeout_ms, deadlines.COMPONENT_ENDS_MS))
        self.communicators.close(timeout_ms)
        # The sending thread may be blocked on the communicator until that is retired.
        self.loop.transport.close(min(timeout_ms, deadlines.COMPONENT_ENDS_MS))
        self.server.close()
        self._backend.release()
        self.events.close()

    # --- building the components ---

    def _make_state_parts(self, state: StateRegistry) -> StateParts:
        """Build the components that touch tensors or files. The simulator overrides this."""
        settings = self.settings
        transfers = StateSettings.resolve(settings, note_training_thread())
        self._state_network = transfers.network
        raise_descriptor_limit()
        name = f"{settings.replica_id}.{settings.group_rank}"
        events = self._make_event_log(name)
        server = StateServer(
            state,
            bind=join_address(transfers.hosts[0], 0),
            second_host=transfers.hosts[1] if len(transfers.hosts) > 1 else None,
            transport=transfers.transport,
            transfer_stall_ms=settings.timeouts.transfer_stall_ms,
            security=settings.security,
        )
        addresses = " and ".join(server.addresses)
        logger.info(
            "%s serves its state at %s (%s), on %s", name, addresses, transfers.why, transfers.network
        )
        catch_up = CatchUp(
            state,
            transfers.catch_up_max_bytes,
            buffers=self._reduced_buffers,
            checks_load=settings.digest_every != 0 and settings.on_divergence != "warn",
        )
        sentinel = Sentinel(
            state, settings.digest_every, settings.on_divergence == "warn", events.emit, RegistrationError
        )
        return StateParts(events, server, catch_up, sentinel, WholeDigest(state), transfers.transport)

    def _make_event_log(self, name: str) -> RankEvents:
        """Create this rank's event log. A standby or a successor gets the group's file only when it takes over."""
        events = RankEvents(None, name)
        events.share = self.unsent_events.put
        own_stacks.serve(self.settings.replica_id, self.settings.group_rank)
        if succession.overlaps():
            succession.log_aside(events, name)
        elif not standby.is_waiting():  # A standby's predecessor still writes that file.
            self._begin_events(events)
        return events

    def _begin_events(self, events: EventLog) -> None:
        """Open the event log's file, log ``start``, and have a crash of this process logged."""
        settings = self.settings
        events.open_from_environment(f"{settings.replica_id}.{settings.group_rank}")
        events.emit(
            "start",
            pid=os.getpid(),
            group_rank=settings.group_rank,
            group_world_size=settings.group_world_size,
            incarnation=settings.incarnation,
            hosts=[socket.gethostname()],
            network=self._state_network,
            min_replica_size=settings.min_replica_size,
        )
        exit_report.watch(settings)

    def _make_control_thread(self, dispatcher: Dispatcher) -> ControlThread:
        """Build the leader's control thread on rank 0, and on other ranks the one that connects to it."""
        settings = self.settings
        store = group_store.connect(settings) if settings.group_world_size > 1 else None
        if settings.group_rank > 0:
            assert store is not None
            return RankControlThread(
                settings, dispatcher, self.events, store, self._progress, self._system, self.timeouts
            )
        return LeaderControlThread(
            settings, dispatcher, self.events, store, self._progress, self._system, self.timeouts
        )
