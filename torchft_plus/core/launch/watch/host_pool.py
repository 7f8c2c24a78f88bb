"""Takes the changes of the run's hosts to the workers and the policies, and has the backend carry out ``provisioning``."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.cluster.fleet import Arrival, Updates
from torchft_plus.core.launch.cluster.host_checks import HostChecks
from torchft_plus.core.launch.cluster.host_watch import HostWatch
from torchft_plus.core.launch.cluster.incarnations import Incarnation
from torchft_plus.core.launch.policy.budgets import HostState
from torchft_plus.core.launch.policy.disruptions import Disruptions
from torchft_plus.core.launch.policy.host_status import Allocation, HostPhase, HostStatus
from torchft_plus.core.launch.policy.interface import (
    HostAdded,
    HostDistrusted,
    HostLost,
    HostReleased,
    HostUp,
    StopRequested,
)
from torchft_plus.core.launch.policy.provisioning import (
    EndRun,
    HostHealth,
    Provisioner,
    Release,
    Replace,
    Request,
)
from torchft_plus.core.launch.run_state import Decide, RunState

_TURN_EVERY_S = 0.25


class HostPool:
    """A host's change passes from the fleet through ``watch`` and then ``checks`` to the policy."""

    def __init__(self, state: RunState, decide: Decide) -> None:
        self._state = state
        self._decide = decide
        self.watch = HostWatch(state.run, state.fleet, state.incarnations, state.log, self._on_change)
        self.checks = HostChecks(
            state.run.launch.restarts, state.fleet, state.incarnations, state.log, decide
        )
        launch = state.run.launch
        self._provisioner = Provisioner(
            state.fleet.hosts, state.fleet.offer, launch.restarts, launch.cluster.host_start_s
        )
        self._disruptions = Disruptions(launch.cluster.host_start_s, launch.restarts.host_wait_s)
        self._logged: dict[str, HostStatus] = {}
        self._turned_s: float | None = None
        self._reconnected_s = 0.0
        """When the agents that disconnected during a pause of the launcher have had time to return."""

    def take(self, updates: Updates, now_s: float) -> None:
        """Handle what a poll of the fleet says about the hosts themselves."""
        for host, report in updates.incarnations:
            self.watch.update(host, report, now_s)
        for change in updates.hosts:
            if isinstance(change, Arrival):
                self.checks.repeat(change.host)
            self.watch.take(change, now_s)
            if isinstance(change, Arrival):
                self._state.workers.arrived(change.host, change.incarnations)
        for host, result in updates.checks:
            self.checks.finish(host, result, now_s)

    def excuse_agents(self, unanswered_s: float, now_s: float) -> None:
        """Give the agents time to return, if the launcher has been silent for so long that they may have disconnected."""
        if unanswered_s > deadlines.SILENT_LAUNCHER_S / 2:
            self._reconnected_s = now_s + 2 * deadlines.SILENT_LAUNCHER_S

    def watch_silent(self, is_needed: Callable[[Incarnation], bool], now_s: float) -> None:
        """See ``HostWatch``. No host is judged while the agents are excused."""
        if now_s >= self._reconnected_s:
            self.watch.watch_silent(self._state.history.progress, is_needed, now_s)

    def provision(self, now_s: float) -> None:
        """Observe the scheduler, compare its hosts with the run's needs, and act."""
        state = self._state
        elapsed_s = 0.0 if self._turned_s is None else now_s - self._turned_s
        if self._turned_s is not None and elapsed_s < _TURN_EVERY_S:
            return
        self._turned_s = now_s
        statuses = state.fleet.observe()
        self._log_changes(statuses)
        if state.policy.is_ending:
            return
        if state.policy.is_queued:
            state.began_s += elapsed_s  # This time does not count against ``launch.deadline_s``.
        now_ms = int(1000 * now_s)
        for event in self._provisioner.observe(statuses, now_ms):
            if isinstance(event, HostAdded):
                state.fleet.add(event.host, now_s)
                state.log.emit("host", host=event.host, state="added")
            if event.host not in state.workers.own_hosts:
                self._decide(event, now_s)
        for action in self._provisioner.plan(state.policy.host_demand(now_ms), self._health(), now_ms):
            match action:
                case Request(allocation):
                    state.fleet.request(allocation)
                case Release(allocation):
                    self._release(allocation, now_s)
                case Replace(host, instance):
                    state.fleet.replace(host, instance)
                case EndRun(reason):
                    self._decide(StopRequested(reason), now_s)
        protection = self._disruptions.protection(
            state.policy.groups.values(),
            statuses,
            now_s,
            least_groups=state.policy.least_groups,
            has_checkpoint=state.history.record.saves.resumable.step > 0,
        )
        state.fleet.protect(protection)

    def replace(self, host: str, reason: str) -> None:
        """Have the scheduler replace a host that the restart policy has given up."""
        self.watch.condemn(host, reason)
        self._state.workers.lose(host)

    def _health(self) -> HostHealth:
        state = self._state
        # The policy also counts a host as lost that has failed its check.
        lost = self.watch.hosts_that_are(is_up=False) | state.policy.hosts_in(HostState.LOST)
        replicas = state.history.progress.replicas.values()
        return HostHealth(
            up=self.watch.hosts_that_are(is_up=True) - lost,
            lost=lost,
            busy=state.workers.used_hosts(),
            step=max((replica.furthest_step for replica in replicas), default=0),
        )

    def _release(self, allocation: Allocation, now_s: float) -> None:
        state = self._state
        state.fleet.release(allocation)
        for host in allocation:
            state.log.emit("host", host=host, state="released")
            self.watch.forget(host)
            state.workers.lose(host)
            self.checks.forget(host)
            self._decide(HostReleased(host), now_s)

    def _log_changes(self, statuses: Mapping[str, HostStatus]) -> None:
        """Write one event for all hosts that have changed in the same way. The reserve is left out until it is requested."""
        changed: dict[tuple[HostPhase, str], list[str]] = {}
        for host, status in statuses.items():
            if status != self._logged.get(host, HostStatus(HostPhase.RELEASED)):
                self._logged[host] = status
                changed.setdefault((status.phase, status.reason), []).append(host)
        for (phase, reason), hosts in changed.items():
            nodes = [statuses[host].node for host in hosts]
            self._state.log.emit("scheduler", phase=phase.value, hosts=hosts, nodes=nodes, reason=reason)

    def _on_change(self, change: HostUp | HostLost, now_s: float) -> None:
        # A blocked host is lost only to the groups. Its agent and its workers still run.
        if isinstance(change, HostLost) and not self.watch.is_blocked(change.host):
            self._state.fleet.drop_if_silent(change.host, now_s)
            self._state.workers.lose(change.host)
        if change.host not in self._state.workers.own_hosts:  # The policy does not know those.
            if isinstance(change, HostUp) and self._state.bad_hosts:
                self._distrust(change.host, now_s)
            self.checks.take(change, now_s)

    def _distrust(self, host: str, now_s: float) -> None:
        if bad := self._state.bad_hosts.get(self._state.fleet.node_of(host) or host):
            self._decide(HostDistrusted(host, bad.faults), now_s)
