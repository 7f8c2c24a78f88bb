"""The control thread of a group's leader, which does all I/O for the step core.

The core is a pure state machine. This module feeds it from four sources, and carries out the effects that it returns:

- the stream to the Lighthouse (``_on_lighthouse``),
- the reports of the group's ranks, including this one (``_on_report``),
- the mesh that connects the leaders of a quorum (``_on_peer_frame``),
- the clock (``_tick`` and ``_watch_progress``).

All of these run on the thread's event loop, so the core needs no lock.
"""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import os
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any

import xxhash
from torch.distributed import Store

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, report_exit, tell_events_of
from lighthouse.client import LighthouseClient
from lighthouse.common import exit_status
from lighthouse.common.events import EventLog
from lighthouse.common.messages import (
    STANDBY,
    Down,
    EndLinkTest,
    Fault,
    GiveUp,
    Head,
    Hello,
    Identity,
    LinkTest,
    Position,
    Prepare,
    Probe,
    Probed,
    Process,
    Progress,
    Quorum,
    QuorumFormed,
    QuorumRequest,
    Retired,
    Revoke,
    Up,
)
from lighthouse.common.reservations import Code
from lighthouse.common.wire import Limits, Order, SaveOrder
from torchft_plus.core.manager.control.alarm import Alarm
from torchft_plus.core.manager.control.control_thread import RENDEZVOUS_POLL_MS, ControlThread
from torchft_plus.core.manager.control.dispatcher import Dispatcher
from torchft_plus.core.manager.control.event_messages import log_event
from torchft_plus.core.manager.control.event_relay import EventRelay
from torchft_plus.core.manager.control.group_link import LeaderHub
from torchft_plus.core.manager.control.group_link_test import GroupLinkTest
from torchft_plus.core.manager.control.mesh import Mesh, MeshError, OnFrame, OnLost, PeerService, can_reach
from torchft_plus.core.manager.control.preparation import Preparation
from torchft_plus.core.manager.control.system import SYSTEM, System
from torchft_plus.core.manager.protocol.effects import (
    ConnectMesh,
    Effect,
    Emit,
    Exit,
    SendPeers,
    SendToLighthouse,
    Tell,
    TellEach,
)
from torchft_plus.core.manager.protocol.relay import Relay
from torchft_plus.core.manager.protocol.step_core import GroupInfo, StepCore
from torchft_plus.core.manager.protocol.step_limit import FLOOR_MS
from torchft_plus.core.manager.protocol.topology import DEFAULT_SHAPE, Topology
from torchft_plus.core.manager.settings import Settings, SharedTimeouts
from torchft_plus.core.process import deadlines
from torchft_plus.core.process.launch_id import launch_id
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)

_CONFIGURING_POLL_S = 0.02
_STANDING_BY = Position(0, Head(), progress=Progress(phase=STANDBY))


class LeaderControlThread(ControlThread):
    """The control thread of group rank 0."""

    tree = DEFAULT_SHAPE
    """The topology that connects a quorum's leaders. It must be the same in all groups."""
    limit_floor_ms = FLOOR_MS

    def __init__(
        self,
        settings: Settings,
        dispatcher: Dispatcher,
        events: EventLog,
        store: Store | None,
        progress: Callable[[], Progress],
        system: System = SYSTEM,
        timeouts: SharedTimeouts | None = None,
    ) -> None:
        super().__init__(settings, dispatcher, events, system, timeouts)
        self._store = store
        self._progress = progress
        self.process = Process(settings.replica_id, settings.incarnation)

        # The training thread sets these before it reports that it is ready, and so before the core is made from them.
        self._head = Head()
        self._disk_head: Head | None = None
        self.has_state = True  # See ``GroupInfo``.
        self.identity = Identity()
        self.starting_groups = 0  # See ``Peers``.
        # True while this group is a standby for its predecessor (rule L9). ``take_over`` clears it.
        self.stands_by = False

        # Each rank's report that it has registered its state, by group rank. The last one starts ``_client``.
        self._readies: dict[int, pb.RankReady] = {}
        # The ranks' transport offers from before the core has started. ``_start_core`` passes them on.
        self._early_offers: dict[int, pb.CarrierOffer] = {}
        # The other ranks that take no more steps. They may still wait for the command to leave. It only grows.
        self._finished_ranks: set[int] = set()
        # The ranks that have said goodbye, or have disconnected after a dismissal. It only grows.
        self._gone_ranks: set[int] = set()
        # When each rank first posted its part of the current step. The event for the step's outcome clears it.
        self._posted_s: dict[int, float] = {}

        # None until all ranks are ready.
        self._client: LighthouseClient | None = None
        # None until all ranks are ready, and while this group stands by. If there is a core, there is a client.
        self.core: StepCore | None = None
        # The Lighthouse's ``min_replicas``, or None before it has sent its limits.
        self._min_replicas: int | None = None
        # When the core was last given the time, which happens at least once in each heartbeat interval.
        self._looked_ms: int | None = None

        # Where other leaders reach this one. Set in ``_open``.
        self._address = ""
        # The mesh of the last quorum that the core has asked to connect. It may be incomplete, or its quorum over.
        self._mesh: Mesh | None = None
        # Whether any quorum's mesh was ever connected, which shows that this group's credentials are right.
        self._had_mesh = False
        # The Lighthouse's last ``Prepare`` order (rule M24). The next such order, or the next mesh, ends it.
        self._preparation: Preparation | None = None
        # The last link test that this group took part in (rule M33). It is kept after its end, to repeat its answer.
        self._link_test: GroupLinkTest | None = None

        # Set when the thread stops, at a dismissal, or if the group leaves before it has a core. Never cleared. From then
        # on no core starts, and a rank that disconnects is no failure.
        self._closing = False
        # Why this group is dismissed (rule L15), while the leader waits for the other ranks to exit.
        self._dismissal = ""

        self._alarm = Alarm(self._tick)
        self._tasks: list[asyncio.Task[None]] = []
        self._relay = EventRelay()
        self._service = PeerService(settings.job_id, self._timeouts, settings.security, system)
        self._hub = LeaderHub(
            settings.job_id,
            settings.replica_id,
            settings.group_world_size,
            self._timeouts,
            self._on_report,
            self._rank_lost,
            self._note_silence,
            settings.security,
            system,
        )

    # --- called by other threads ----------------------------------------------------------------------------

    def set_head(self, head: Head, disk_head: Head | None) -> None:
        """Set the group's head and checkpoint before its first step (training thread, before any report)."""
        self._head = head
        self._disk_head = disk_head

    def take_over(self) -> None:
        """Request a quorum for this standby, after its predecessor has died (any thread)."""
        self._call(self._take_over)

    def disk_saved(self, head: Head) -> None:
        """Record that a checkpoint is complete on disk (any thread)."""
        self._call(self._with_core, lambda core: core.disk_saved(head))

    def expect_sync(self, in_ms: int) -> None:
        """Record how long the rest of the running window should take (any thread)."""
        self._call(self._with_core, lambda core: core.expect_sync(in_ms, self._advance_clock()))

    def leave_idle(self) -> None:
        """Leave at once: no step is under way (any thread)."""
        self._call(self._with_core, lambda core: core.leave_wanted(idle=True))

    def decision_log(self) -> list[str]:
        """Return the last decisions of the step core."""
        return self.core.decision_log() if self.core is not None else []

    def close(self, timeout_ms: int, *, gracefully: bool = True) -> None:
        """End the thread, then send the events that this group's stream may not have delivered."""
        super().close(timeout_ms, gracefully=gracefully)
        if self.alive or self._client is None:
            return
        self._relay.add(0, self._unsent.take())
        settings = self._settings
        sent = self._relay.last_sent()
        rest = self._relay.take_rest()
        try:
            tell_events_of(
                self.process,
                settings.lighthouse_address,
                settings.job_id,
                rest,
                repeated=sent,
                timeout_s=deadlines.LAST_EVENTS_S,
                security=settings.security,
            )
        except (LighthouseUnreachable, LighthouseRefused, ValueError) as error:
            logger.debug("the last events did not reach the Lighthouse: %s", error)

    def report_end(self, timeout_ms: int) -> None:
        """After ``close``, report to the Lighthouse, if reachable, that this process will never act again."""
        if self.alive or self._client is None:
            return
        settings = self._settings
        try:
            report_exit(
                settings.lighthouse_address,
                settings.job_id,
                self.process,
                timeout_s=timeout_ms / 1000,
                wait=False,
                security=settings.security,
            )
        except (LighthouseUnreachable, LighthouseRefused, ValueError) as error:
            logger.info("could not report this process's exit to the Lighthouse: %s", error)

    # --- start ----------------------------------------------------------------------------------------------

    async def _open(self) -> None:
        """Listen for other leaders, and wait until the group's other ranks have connected."""
        settings = self._settings
        self._address = await self._service.listen(settings.bind_host)
        self._log_address()
        if self._store is None:
            return
        self.link_address = await self._hub.listen(settings.bind_host)
        limit_s = deadlines.RANKS_MEET_S
        for _ in range(round(1000 * limit_s) // RENDEZVOUS_POLL_MS):
            # The address is written in every turn, because any client of the store can overwrite it.
            self._store.set(settings.leader_key, self.link_address)
            missing = await self._hub.wait_complete(RENDEZVOUS_POLL_MS)
            if not missing:
                return
        raise TimeoutError(f"group ranks {self._missing_ranks()} did not connect within {limit_s:g} s")

    def _missing_ranks(self) -> list[int]:
        return self._hub.missing_ranks()

    def _log_address(self) -> None:
        security = self._settings.security
        logger.info(
            "%s advertises the address %s (%s)",
            self._settings.replica_id,
            self._address,
            security.describe(),
        )

    def _connect_to_lighthouse(self) -> None:
        """Connect to the Lighthouse, once every rank has registered its state."""
        settings = self._settings
        self._client = LighthouseClient(
            settings.lighthouse_address,
            job_id=settings.job_id,
            process=self.process,
            greet=self._greet,
            on_message=self._on_lighthouse,
            on_connected=self._on_connected,
            progress=self._heartbeat,
            timeouts=settings.timeouts,
            on_limits=self._adopt_limits,
            dialer=self._system.dialer,
            security=settings.security,
        )
        self._spawn(self._client.run())
        if not self.stands_by:
            self._start_core()

    def _take_over(self) -> None:
        self.stands_by = False
        if self._client is not None and not self._closing:
            self._start_core()

    def _start_core(self) -> None:
        """Create the step core from the ranks' reports, and let it request its first quorum."""
        digests = "|".join(self._readies[rank].initial_digest for rank in sorted(self._readies))
        digest = xxhash.xxh3_128(digests.encode()).hexdigest()
        # New groups are all at step 0, but may have different random weights (F13).
        head = self._head if self._head.step > 0 else Head(0, 0, digest)
        group = self._group_info()
        disk_head = self._disk_head if self.has_state else None
        self.core = StepCore(group, self._timeouts.current, head, disk_head)
        self.core.progress = self._progress()
        for rank, offer in self._early_offers.items():
            self.core.rank_transport_offer(rank, offer)
        self._carry_out(self.core.start())
        self._spawn(self._watch_progress(self.core))

    def _group_info(self) -> GroupInfo:
        settings = self._settings
        readies = [self._readies[rank] for rank in sorted(self._readies)]
        return GroupInfo(
            self.process,
            settings.job_id,
            self._address,
            settings.group_world_size,
            settings.min_replica_size,
            windowed=any(ready.windowed for ready in readies),
            busy_timeout_ms=settings.busy_timeout_ms,
            has_watchdog=settings.has_watchdog,
            stop_grace_ms=settings.stop_grace_ms,
            build_timeout_ms=settings.build_timeout_ms,
            max_nonfinite_steps=settings.max_nonfinite_steps,
            on_spike=settings.on_spike,
            spike_factor=settings.spike_factor,
            exact_sums=settings.exact_sums,
            early_eviction=settings.early_eviction,
            limit_floor_ms=self.limit_floor_ms,
            has_state=self.has_state,
            version=settings.version,
            canary=settings.canary,
            predecessor=settings.predecessor,
            tree=self.tree,
            batch=readies[0].batch,
            state_addresses=tuple(ready.state_address for ready in readies),
            hosts=tuple(ready.host for ready in readies),
            accepted=frozenset(map(Code.read, readies[0].accepted)),
        )

    # --- the stream to the Lighthouse -----------------------------------------------------------------------

    def _greet(self) -> list[Up]:
        """Return the messages that open each new stream to the Lighthouse."""
        messages: list[Up]
        if self.core is None:
            # A standby's hello claims no name (rule L9). It is also the hello of the session in which it takes over.
            group = self._group_info()
            link_tests = group.link_test_info(self._timeouts.current.timeout_ms)
            messages = [Hello(_STANDING_BY, group.address, group.group_world_size, link_tests=link_tests)]
        else:
            self.core.progress = self._progress()
            messages = self.core.greet()
        return [
            self._complete_hello(message) if isinstance(message, Hello) else message for message in messages
        ]

    def _complete_hello(self, hello: Hello) -> Hello:
        """Return ``hello`` with the fields that the core does not know."""
        build_ms = 0
        if self._settings.build_ahead:
            build_ms = max(self._settings.build_timeout_ms or 0, self._timeouts.current.configure_ms)
        return replace(
            hello, build_ahead_ms=build_ms, identity=self.identity, starting_groups=self.starting_groups
        )

    def _heartbeat(self) -> Progress:
        if self.core is None:
            return _STANDING_BY.progress
        return self.core.progress_from(self._progress())

    def _on_connected(self, connected: bool) -> None:
        self._relay.flush(self._client)
        if self._is_leaving():
            return
        logger.info(
            "%s the Lighthouse at %s",
            "connected to" if connected else "lost the connection to",
            self._settings.lighthouse_address,
        )

    def _adopt_limits(self, limits: Limits) -> None:
        """Adopt the Lighthouse's timeouts. It judges all members by them, so they override the local settings."""
        self._warn_of_other_limits(limits)
        timeouts = limits.timeouts
        self._timeouts.current = timeouts
        self._min_replicas = limits.min_replicas
        if self.core is not None:
            self.core.timeouts = timeouts
        command = pb.TimeoutCommand(
            timeout_ms=timeouts.timeout_ms,
            outage_limit_ms=timeouts.outage_limit_ms,
            heartbeat_override_ms=timeouts.heartbeat_override_ms,
        )
        self._tell_all_ranks(pb.Command(timeout=command))

    def _warn_of_other_limits(self, limits: Limits) -> None:
        for name in ("timeout_ms", "outage_limit_ms"):
            own = getattr(self._timeouts.current, name)
            theirs = getattr(limits.timeouts, name)
            if own != theirs:
                self._warn(
                    f"{name} is {own} here and {theirs} at the Lighthouse, which overrides it (--{name})"
                )
        own_minimum = self._settings.min_replica_size
        # The Lighthouse sends its limits on every stream, and the same value is reported once.
        if limits.min_replicas not in (own_minimum, self._min_replicas):
            self._warn(
                f"min_replica_size is {own_minimum} here and min_replicas {limits.min_replicas} at the Lighthouse:"
                f" this group takes no step with fewer than {max(own_minimum, limits.min_replicas)} groups"
            )

    def _on_lighthouse(self, message: Down | Order | SaveOrder) -> None:
        """Handle a message from the Lighthouse."""
        if isinstance(message, Retired):
            if message.refused:
                self.refused(message.reason)
            # The run has finished without this group (rule L15). A group that is ending anyway, or that must unwind
            # its stack, leaves through the core instead.
            if message.finished and not (self.shutting_down or _must_unwind()):
                self._dismiss(message.reason)
                return
        core = self.core
        if core is None:
            return  # The Lighthouse sends a standby nothing else.
        now = self._advance_clock()
        # Any message may end an outage, so the votes that were held back go first (rule M8).
        self._carry_out(core.heard(now))
        if isinstance(message, QuorumFormed):
            self._carry_out(core.form(message.quorum, now))
        elif isinstance(message, Revoke):
            self._carry_out(core.revoke(message.quorum_id, message.now, message.reason))
        elif isinstance(message, Retired):
            self._carry_out(core.retired(message.reason, message.left, message.succeeded))
        elif isinstance(message, Probe):
            self._spawn(self._probe(message))
        elif isinstance(message, Prepare):
            self._prepare(core, message)
        elif isinstance(message, LinkTest):
            self._test_link(core, message)
        elif isinstance(message, EndLinkTest):
            if self._link_test is not None and self._link_test.id == message.id:
                self._link_test.end()
        elif isinstance(message, GiveUp):
            self._give_up(core, message.reason)
        elif isinstance(message, Order):
            self._follow_order(core, message)
        elif isinstance(message, SaveOrder):
            self.save_orders.append(message.id)
        else:
            logger.warning("Lighthouse: %s", message.text)
            self._events.emit("announce", text=message.text)

    async def _probe(self, probe: Probe) -> None:
        """Tell the Lighthouse which members this evicted group can connect to (rule L8)."""
        timeout_ms = self._mesh_timeout_ms()
        security = self._settings.security
        results = await asyncio.gather(
            *(can_reach(member.address, timeout_ms, security, self._system) for member in probe.members)
        )
        answers = {member.process: result for member, result in zip(probe.members, results, strict=True)}
        reached = tuple(process for process in answers if answers[process])
        unreached = tuple(process for process in answers if not answers[process])
        self._send_up(Probed(reached, unreached))

    def _give_up(self, core: StepCore, reason: str) -> None:
        """Save and leave, because no quorum works (rule L18)."""
        logger.error("the run saves and ends, because %s", reason)
        self._events.emit("gave_up", reason=reason)
        self._tell_all_ranks(pb.Command(save=pb.SaveCommand(failure=reason, status=exit_status.TRY_AGAIN)))
        self._carry_out(core.leave_wanted(idle=False))

    def _follow_order(self, core: StepCore, order: Order) -> None:
        """Save and leave if the run is stopped. Otherwise drain this group."""
        if order.stop:
            self._events.emit("ordered", order="stop")
            self._tell_all_ranks(pb.Command(save=pb.SaveCommand()))
            self._carry_out(core.leave_wanted(idle=False))
        else:
            self._events.emit("ordered", order="drain")
            self._carry_out(core.drain())

    def _send_up(self, message: Up) -> None:
        if self._client is not None:
            self._client.send(message)

    # --- reports of the group's ranks -----------------------------------------------------------------------

    def _report(self, frame: pb.RankFrame) -> None:
        self._on_report(0, frame)

    def _on_report(self, rank: int, frame: pb.RankFrame) -> None:
        """Handle a report from group rank ``rank``. Those about a step go to the core, in the last branch."""
        body = frame.WhichOneof("body")
        if body == "boundary" and self._owes_part_of_first_step(frame.boundary):
            frame.boundary.whole = True
        preparation = self._preparing(frame.configured.quorum_id) if body == "configured" else None
        if body == "heartbeat":
            # A late heartbeat must not make a finished rank look stuck again.
            if self.core is not None and rank not in self._finished_ranks:
                beat = frame.heartbeat
                self.core.rank_progress(rank, Progress(beat.step, beat.phase, beat.counter))
        elif body == "ready":
            self._readies[rank] = frame.ready
            if len(self._readies) == self._settings.group_world_size and not self._closing:
                self._connect_to_lighthouse()
        elif body == "carrier":
            if self.core is None:
                self._early_offers[rank] = frame.carrier
            else:
                self.core.rank_transport_offer(rank, frame.carrier)
        elif body in ("finished", "bye"):
            if body == "bye":
                self._gone_ranks.add(rank)
            self._rank_finished(rank)
        elif body == "rendezvous":
            self._share_rendezvous(rank, frame.rendezvous)
        elif preparation is not None:
            # The core is not told, because a failure ends only the preparation (rule M24).
            preparation.rank_built(rank, frame.configured)
        elif body in ("tested", "test_value"):
            if self._link_test is not None:
                self._link_test.on_report(rank, frame)
        elif body == "leave_wanted":
            if self.core is None:
                self._closing = True
                # This group has never asked for a quorum, so it needs nobody's answer to leave.
                self._tell_all_ranks(pb.Command(left=pb.LeftCommand()))
            self._with_core(lambda core: core.leave_wanted(idle=False))
        elif body == "events":
            self._relay.add(rank, frame.events.lines)
            self._relay.flush(self._client)
        elif self.core is not None:
            if body == "posted":
                self._posted_s.setdefault(rank, self._system.now_s())
            self._carry_out(_give_report(self.core, rank, frame, self._advance_clock()))

    def _owes_part_of_first_step(self, report: pb.RankBoundary) -> bool:
        """Return whether this joiner only lacks the initial state of a run whose groups start together (rule R3).

        If it let the others take that step without it, the step would lack its batch although nothing has failed.
        """
        is_windowed = self.core is not None and self.core.group.windowed
        return self.starting_groups > 0 and report.step == 0 and not is_windowed

    def _rank_finished(self, rank: int) -> None:
        """Record that ``rank`` takes no more steps, and notify the group if it is the first."""
        if rank == 0:
            return  # The leader's own end makes all ranks leave.
        # Nothing is sent while all ranks are leaving anyway. A write to a rank that has just closed its connection can
        # break it before its goodbye is read.
        if not self._finished_ranks and not self._is_leaving():
            self._tell_all_ranks(pb.Command(rank_finished=pb.RankFinishedCommand(group_rank=rank)))
        self._finished_ranks.add(rank)
        if self.core is not None:
            self.core.rank_finished(rank)

    def _rank_lost(self, rank: int, reason: str) -> None:
        if self._dismissal:
            self._gone_ranks.add(rank)
            self._exit_if_last()
        elif not self._closing and rank not in self._finished_ranks:
            self.rank_lost(f"rank {rank} was lost: {reason}")

    def _note_silence(self) -> None:
        self._with_core(lambda core: core.ranks_silent(self._silent_ranks()))

    def _silent_ranks(self) -> frozenset[int]:
        return self._hub.silent_ranks() - self._finished_ranks

    # --- frames of other leaders ----------------------------------------------------------------------------

    def _on_peer_frame(self, quorum_id: int, rank: int, frame: pb.PeerFrame) -> None:
        if frame.HasField("rendezvous"):
            self._hand_down(rank, frame.rendezvous)
        elif self.core is not None:
            self._carry_out(self.core.peer_frame(quorum_id, rank, frame, self._advance_clock()))

    def _on_peer_lost(self, quorum_id: int, rank: int, reason: str) -> None:
        if preparation := self._preparing(quorum_id):
            preparation.fail(f"the connection to replica rank {rank} broke: {reason}")
        else:
            self._with_core(lambda core: core.peer_lost(quorum_id, rank, reason))

    def _share_rendezvous(self, group_rank: int, value: pb.RendezvousValue) -> None:
        """Send a rendezvous value to all members. It does not affect the protocol, so it bypasses the core."""
        preparation = self._preparing(value.quorum_id)
        mesh = self._mesh if preparation is None else preparation.mesh
        if mesh is not None and mesh.quorum.id == value.quorum_id:
            value.group_rank = group_rank
            mesh.send(pb.PeerFrame(rendezvous=value))
            self._hand_down(mesh.rank, value)

    def _hand_down(self, replica_rank: int, value: pb.RendezvousValue) -> None:
        """Pass a member's rendezvous value to the rank of this group that has its sender's group rank."""
        value.replica_rank = replica_rank
        self._send_command(value.group_rank, pb.Command(rendezvous=value))

    # --- the clock ------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        self._with_core(lambda core: core.tick(self._advance_clock()))

    async def _watch_progress(self, core: StepCore) -> None:
        """Let the core check the ranks' progress. The stream's heartbeats stop in an outage, and after leaving."""
        while True:
            await asyncio.sleep(self._timeouts.current.heartbeat_interval_ms / 1000)
            self._carry_out(core.heartbeat(self._progress(), self._advance_clock()))

    def _advance_clock(self) -> int:
        """Return the monotonic time. First tell the core of a pause (M27), and of the last answered heartbeat (M8)."""
        now_ms = int(1000 * self._system.now_s())
        if self.core is not None and self._client is not None:
            self.core.last_heard_ms = int(self._client.last_answered * 1000)
            gap_ms = 0 if self._looked_ms is None else now_ms - self._looked_ms
            # The clock is read in every heartbeat interval, so a longer gap means that this process has not run.
            if gap_ms > self._timeouts.current.rank_silence_ms:
                self.core.was_paused(gap_ms)
            self._looked_ms = now_ms
        return now_ms

    # --- the core's effects ---------------------------------------------------------------------------------

    def _with_core(self, event: Callable[[StepCore], list[Effect]]) -> None:
        if self.core is not None:
            self._carry_out(event(self.core))

    def _carry_out(self, effects: list[Effect]) -> None:
        for effect in effects:
            self._do(effect)
        if self.core is not None:
            # Any event may have moved the core's deadline.
            self._alarm.set(self.core.deadline_ms())

    def _do(self, effect: Effect) -> None:
        if self.shutting_down and _enters_a_quorum(effect):
            return  # ``leave_idle`` follows, and sends a request to leave.
        if isinstance(effect, SendPeers):
            # A frame belongs to one quorum, and must not reach the mesh of another.
            if self._mesh is not None and self._mesh.quorum.id == effect.quorum_id:
                self._mesh.send(effect.frame)
        elif isinstance(effect, Tell):
            self._send_commands([effect.command] * self._settings.group_world_size)
        elif isinstance(effect, TellEach):
            self._send_commands(list(effect.commands))
        elif isinstance(effect, SendToLighthouse):
            if isinstance(effect.message, QuorumRequest):
                self._report_unreached()  # Before the request, which may complete the round.
                if effect.message.leaving:
                    self._flush_events()  # The Lighthouse may close the stream in reply.
            self._send_up(effect.message)
        elif isinstance(effect, Emit):
            self._emit(effect)
        elif isinstance(effect, Exit):
            self._system.dump_stacks()
            self._silent_rank = min(self._silent_ranks(), default=None)
            self.group_lost(effect.reason)
        else:
            self._connect_mesh(effect)

    def _report_unreached(self) -> None:
        """Tell the Lighthouse of the other leaders that the mesh could not reach (rule L8)."""
        if self._mesh is not None and self._client is not None:
            for name in self._mesh.take_unreached():
                reason = f"could not connect the groups' leaders: no connection to {name}"
                self._client.send(Fault(self._mesh.quorum.id, name, reason))

    def _tell_all_ranks(self, command: pb.Command) -> None:
        self._send_commands([command] * self._settings.group_world_size)

    def _send_commands(self, commands: list[pb.Command]) -> None:
        """Send each rank its command. ``commands`` is indexed by group rank."""
        for rank in range(1, len(commands)):
            self._hub.send(rank, commands[rank])
        self._dispatcher.deliver(commands[0])

    def _send_command(self, rank: int, command: pb.Command) -> None:
        if rank == 0:
            self._dispatcher.deliver(command)
        elif rank < self._settings.group_world_size:
            self._hub.send(rank, command)

    def _emit(self, effect: Emit) -> None:
        log_event(effect)
        more: dict[str, float] = {}
        if effect.kind in ("commit", "refused") and self._posted_s:
            # The wait for other groups begins when the last rank of this one has posted.
            more["waited_s"] = round(self._system.now_s() - max(self._posted_s.values()), 6)
            self._posted_s.clear()
        self._events.emit(effect.kind, **effect.fields, **more)

    def _warn(self, text: str) -> None:
        self._emit(Emit("warning", {"text": text}))

    # --- the mesh of a quorum -------------------------------------------------------------------------------

    def _connect_mesh(self, effect: ConnectMesh) -> None:
        """Replace the mesh with that of a new quorum, and start to connect it."""
        if self._mesh is not None:
            self._mesh.close()
        prepared_id = self._preparation.id_for(effect.quorum) if self._preparation else 0
        self._end_preparation()
        self._mesh = self._new_mesh(effect.quorum, effect.topology, self._on_peer_frame, self._on_peer_lost)
        self._spawn(self._build_mesh(self._mesh, prepared_id))

    def _new_mesh(self, quorum: Quorum, topology: Topology, on_frame: OnFrame, on_lost: OnLost) -> Mesh:
        relay = Relay(topology, self._timeouts.current.vote_ms)
        silence_limit_ms = self._timeouts.current.heartbeat_timeout_ms
        security = self._settings.security
        return Mesh(quorum, relay, on_frame, on_lost, silence_limit_ms, security, self._system)

    async def _build_mesh(self, mesh: Mesh, prepared_id: int) -> None:
        core = self.core
        quorum = mesh.quorum
        assert core is not None
        hello = self._hello(core, quorum.id, prepared_id)
        try:
            hellos = await mesh.connect(self._service, hello, self._mesh_timeout_ms())
        except MeshError as error:
            # If an earlier mesh has accepted this group's credentials, those of the peer are wrong.
            if error.refused and not self._had_mesh:
                self.refused(str(error))
            self._carry_out(core.mesh_failed(quorum.id, str(error), error.peer_rank))
            return
        self._had_mesh = True
        self._carry_out(core.mesh_ready(quorum.id, hellos, hello.layout_digest))

    def _hello(self, core: StepCore, quorum_id: int, prepared_id: int = 0) -> pb.PeerHello:
        """Return the first frame for the other leaders of a mesh."""
        readies = [self._readies[rank] for rank in sorted(self._readies)]
        layout = xxhash.xxh3_64("|".join(ready.layout_digest for ready in readies).encode()).hexdigest()
        hello = pb.PeerHello(
            job_id=self._settings.job_id,
            quorum_id=quorum_id,
            replica_id=self.process.replica_id,
            incarnation=self.process.incarnation,
            state_addresses=[ready.state_address for ready in readies],
            layout_digest=layout,
            weight=self.weight,
            prepared_id=prepared_id,
        )
        hello.MergeFrom(core.peer_hello())
        return hello

    def _mesh_timeout_ms(self) -> int:
        """Return the timeout for the mesh.

        It is shorter than the core's deadline for mesh and communicators together, which cannot name the missing
        member. Unlike that one it does not grow after a failure: a connection takes a few round trips, and over a cut
        link healthy groups wait all of it.
        """
        return self._timeouts.current.configure_ms * 3 // 4

    # --- meshes that the core does not know of --------------------------------------------------------------

    def _prepare(self, core: StepCore, order: Prepare) -> None:
        """Start to build the next quorum's communicators (rule M24)."""
        if self._preparation is not None and self._preparation.id == order.id:
            self._preparation.repeat_answer()
            return
        self._end_preparation()
        expected = Quorum(order.id, order.members, Head())
        if (rank := expected.rank_of(self.process)) is not None:
            topology = Topology(len(order.members), rank, self.tree)
            mesh = self._new_mesh(expected, topology, self._on_peer_frame, self._on_peer_lost)
            self._preparation = Preparation(mesh, self._settings.group_world_size, self._send_up)
            self._spawn(self._build_ahead(core, self._preparation))

    async def _build_ahead(self, core: StepCore, preparation: Preparation) -> None:
        """Connect the expected members' leaders, and tell the ranks to build, unless the preparation ends first."""
        # While the core configures a quorum, the ranks may still need the communicators of the previous preparation.
        while core.is_configuring():
            await asyncio.sleep(_CONFIGURING_POLL_S)
        if preparation is not self._preparation:
            return
        hello = self._hello(core, preparation.id)
        try:
            hellos = await preparation.mesh.connect(self._service, hello, self._mesh_timeout_ms())
        except MeshError as error:
            preparation.fail(str(error))
            return
        if preparation is not self._preparation:
            return
        command = preparation.command(hellos)
        if command is not None:
            self._tell_all_ranks(command)

    def _preparing(self, preparation_id: int) -> Preparation | None:
        """Return the running preparation if it has this id. Its frames carry the id in place of a quorum's."""
        if self._preparation is not None and self._preparation.id == preparation_id:
            return self._preparation
        return None

    def _end_preparation(self) -> None:
        if self._preparation is not None:
            self._preparation.mesh.close()
            self._preparation = None

    def _test_link(self, core: StepCore, order: LinkTest) -> None:
        """Start a link test in place of any earlier one (rule M33)."""
        if self._link_test is not None:
            if self._link_test.id == order.id:
                self._link_test.repeat_answer()
                return
            self._link_test.end()
        tested = Quorum(order.id, order.members, Head())
        if (rank := tested.rank_of(self.process)) is None:
            return
        test = GroupLinkTest(
            partial(self._new_mesh, tested, Topology(len(order.members), rank, self.tree)),
            self._settings.group_world_size,
            self._send_command,
            self._send_up,
        )
        self._link_test = test
        connect = partial(
            test.mesh.connect, self._service, self._hello(core, order.id), self._mesh_timeout_ms()
        )
        self._spawn(test.run(connect, core.test_build_ms(order.build_factor), self._timeouts.current))

    # --- background tasks -----------------------------------------------------------------------------------

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run ``coroutine`` until it ends or the thread stops. If it raises, the thread fails."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.append(task)
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        error = None if task.cancelled() else task.exception()
        if error is None:
            return
        if isinstance(error, LighthouseRefused):
            self.refused(str(error))
        self._loop_failed(asyncio.get_running_loop(), {"message": "agent task failed", "exception": error})

    # --- end ------------------------------------------------------------------------------------------------

    def _is_leaving(self) -> bool:
        return self._closing or (self.core is not None and self.core.ended is not None)

    def _dismiss(self, reason: str) -> None:
        """End all ranks. The leader goes last, because a rank that loses it exits with an error."""
        self._closing = True
        self._dismissal = reason
        for rank in range(1, self._settings.group_world_size):
            self._hub.send(rank, pb.Command(dismiss=pb.DismissCommand(reason=reason)))
        limit_s = self._timeouts.current.timeout_ms / 1000
        # A rank that is paused must not keep the leader alive.
        asyncio.get_running_loop().call_later(limit_s, self._exit_dismissed, reason)
        self._exit_if_last()

    def _exit_if_last(self) -> None:
        if self._gone_ranks.issuperset(range(1, self._settings.group_world_size)):
            self._exit_dismissed(self._dismissal)

    async def _shut(self) -> None:
        self._closing = True
        self._alarm.cancel()
        if self._client is not None:
            await self._client.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._mesh is not None:
            self._mesh.close()
        self._end_preparation()
        if self._link_test is not None:
            self._link_test.end()
        self._service.close()
        was_stopped = self._stop is not None and self._stop.is_set()
        # After any other end, the ranks are meant to see the leader as lost, and to exit (rule M7).
        if was_stopped and self.failure is None and self._graceful:
            self._notify_ranks_of_exit()
        self._hub.close()

    def _notify_ranks_of_exit(self) -> None:
        """Notify the remaining ranks of a graceful end, so that they do not treat the leader as lost."""
        for rank in range(1, self._settings.group_world_size):
            if rank not in self._gone_ranks:
                self._hub.send(rank, pb.Command(left=pb.LeftCommand()))


def _must_unwind() -> bool:
    """Return whether torchrun calls this rank as a function, as with ``--run-path``.

    Such a rank must not exit abruptly, because torchrun would wait forever for the function's result.
    """
    # The launcher sets this variable too, to its own id.
    is_under_torchrun = os.environ.get("TORCHELASTIC_RUN_ID") not in (None, launch_id())
    return is_under_torchrun and multiprocessing.parent_process() is not None


def _enters_a_quorum(effect: Effect) -> bool:
    if isinstance(effect, SendToLighthouse):
        return isinstance(effect.message, QuorumRequest) and not effect.message.leaving
    return isinstance(effect, ConnectMesh)


def _give_report(core: StepCore, rank: int, frame: pb.RankFrame, now_ms: int) -> list[Effect]:
    """Pass a report from group rank ``rank`` to the core, and return the effects."""
    match frame.WhichOneof("body"):
        case "posted":
            return core.rank_posted(rank, frame.posted, now_ms)
        case "waiting":
            return core.rank_waiting(rank, frame.waiting, now_ms)
        case "done":
            return core.rank_done(rank, frame.done, now_ms)
        case "configured":
            return core.rank_configured(rank, frame.configured)
        case "boundary":
            return core.rank_boundary(rank, frame.boundary)
        case "recovery":
            return core.rank_recovery(rank, frame.recovery)
        case "moving":
            return core.rank_moving(frame.moving, now_ms)
        case "busy":
            return core.rank_busy(rank, frame.busy, now_ms)
        case "poll":
            return core.rank_poll(rank, frame.poll, now_ms)
        case "fetch_failed":
            return core.rank_fetch_failed(rank, frame.fetch_failed)
        case _:
            return []
