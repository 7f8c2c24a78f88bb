"""The production ``Runtime`` of a rank, with doubles for tensors and with a leader that the oracles watch."""

from __future__ import annotations

from typing import Any, cast

from lighthouse.common.events import EventLog
from lighthouse.common.messages import Down, GiveUp, Head
from lighthouse.common.wire import Order, SaveOrder
from simulator.cluster import Cluster
from simulator.doubles.collective import Backend
from simulator.doubles.donors import Server
from simulator.doubles.replica import CatchUp, Replica
from simulator.doubles.sentinel import Sentinel, WholeDigest
from simulator.network import Life
from simulator.oracle.views import GroupView
from simulator.system import System
from torchft_plus.core.manager.control.control_thread import ControlThread, RankControlThread
from torchft_plus.core.manager.control.dispatcher import Dispatcher
from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.protocol.effects import Effect, Emit, SendPeers, SendToLighthouse
from torchft_plus.core.manager.runtime import Runtime, StateParts
from torchft_plus.core.manager.settings import Settings
from torchft_plus.pb import peer_pb2 as pb


class GroupStore:
    """Test double for torchrun's store, through which ranks find their leader."""

    def __init__(self, host: str) -> None:
        self._value = f"{host}:1"  # A stale address, left by the group's previous incarnation.

    def set(self, key: str, value: str) -> None:
        self._value = value

    def check(self, keys: list[str]) -> bool:
        return True

    def get(self, key: str) -> bytes:
        return self._value.encode()


class SimulatedRuntime(Runtime):
    """A ``Runtime`` whose state, communicators and operating system are simulated."""

    def __init__(
        self,
        cluster: Cluster,
        group: GroupView,
        life: Life,
        store: GroupStore,
        settings: Settings,
        replica: Replica,
        system: System,
    ) -> None:
        self._cluster = cluster
        self._group = group
        self._life = life
        self._store: Any = store if settings.group_world_size > 1 else None
        super().__init__(
            cast(Any, Backend(cluster.collectives, life)), settings, cast(Any, replica), cast(Any, system)
        )

    def _make_state_parts(self, state: Any) -> StateParts:
        server = Server(state.snapshot)
        self._cluster.directory.add(self._life, server)
        catch_up = CatchUp(self._life, state, lambda: setattr(self._group, "hung", True))
        doubles: tuple[Any, Any, Any, Any] = (
            server,
            catch_up,
            Sentinel(self._life, state),
            WholeDigest(state),
        )
        return StateParts(cast(Any, EventLog(None, self._life.name)), *doubles, piece_transport=None)

    def _hand_over(self, has_taken_over: bool) -> None:
        """Do nothing, because simulated ranks write no event logs."""

    def _make_control_thread(self, dispatcher: Dispatcher) -> ControlThread:
        common = (self.settings, dispatcher, self.events, self._store)
        if self.settings.group_rank > 0:
            return RankControlThread(*common, self._progress, self._system, self.timeouts)
        leader = _WatchedLeader(*common, self._progress, self._system, self.timeouts)
        leader.cluster = self._cluster
        leader.group = self._group
        leader.tree = self._life.world.settings.tree
        leader.limit_floor_ms = self._life.world.settings.limit_floor_ms
        return leader


class _WatchedLeader(LeaderControlThread):
    """A leader that shows the oracles every decision of its core, even if the process dies before executing it."""

    cluster: Cluster
    group: GroupView

    def report_end(self, timeout_ms: int) -> None:
        """Do nothing: the launcher's exit report, which can also be lost, models this call."""

    def _on_lighthouse(self, message: Down | Order | SaveOrder) -> None:
        if isinstance(message, Order) and self.core is not None and self.core.adopted is not None:
            self.cluster.world.hit("a group is drained")
            if self.group.drained_at is None:
                self.group.drained_at, self.group.drained_as_joiner = self.core.head, not self.core.in_sync
        elif isinstance(message, GiveUp) and not self.group.gave_up:
            self.group.gave_up = True
            self.cluster.liveness.gives_up(self.group)
        super()._on_lighthouse(message)

    def _on_report(self, rank: int, frame: pb.RankFrame) -> None:
        if frame.posted.replaced:
            self.cluster.steps.replaced.add(Head(frame.posted.attempt.step, frame.posted.attempt.quorum_id))
        super()._on_report(rank, frame)

    def _carry_out(self, effects: list[Effect]) -> None:
        cluster = self.cluster
        group = self.group
        if group.alive and self.core is not None and effects:
            group.core = self.core
            self.core.validate()
            for effect in effects:
                self._show(effect)
            cluster.quorums.leader_decided(group, self.core, effects)
            cluster.sentinels.leader_decided(group, effects)
        super()._carry_out(effects)

    def _show(self, effect: Effect) -> None:
        life = self.group.leader
        if isinstance(effect, Emit):
            life.world.trace(life.name, "{}: {}", effect.kind, effect.fields)
            self.cluster.log("group", self.group.process, effect.kind, effect.fields)
            self.cluster.saw(effect.kind, life)
        elif isinstance(effect, SendPeers):
            self.cluster.saw(effect.frame.WhichOneof("body") or "", life)
        elif isinstance(effect, SendToLighthouse):
            life.world.trace(life.name, "sends up {}", effect.message)
