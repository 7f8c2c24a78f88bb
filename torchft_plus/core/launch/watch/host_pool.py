"""Takes the changes of the run's hosts to the workers and the restart policy, and has the backend add or release hosts."""

from __future__ import annotations

from collections.abc import Callable

from lighthouse.common.deadlines import launcher as deadlines
from torchft_plus.core.launch.cluster.fleet import Arrival, Updates
from torchft_plus.core.launch.cluster.host_checks import HostChecks
from torchft_plus.core.launch.cluster.host_watch import HostWatch
from torchft_plus.core.launch.cluster.incarnations import Incarnation
from torchft_plus.core.launch.policy.interface import HostAdded, HostLost, HostReleased, HostUp
from torchft_plus.core.launch.run_state import Decide, RunState


class HostPool:
    """A host's change passes from the fleet through ``watch`` and then ``checks`` to the policy."""

    def __init__(self, state: RunState, decide: Decide) -> None:
        self._state = state
        self._decide = decide
        self.watch = HostWatch(state.run, state.fleet, state.incarnations, state.log, self._on_change)
        self.checks = HostChecks(
            state.run.launch.restarts, state.fleet, state.incarnations, state.log, decide
        )
        self._reconnected_s = 0.0
        """When the agents that disconnected during a pause of the launcher have had time to return."""

    def take(self, updates: Updates, now_s: float) -> None:
        """Handle what a poll of the fleet says about the hosts themselves."""
        for host, report in updates.incarnations:
            self.watch.update(host, report, now_s)
        for host in updates.added:
            self._state.log.emit("host", host=host, state="added")
            self._decide(HostAdded(host), now_s)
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
        if unanswered_s > deadlines.SILENT_LAUNCHER.s / 2:
            self._reconnected_s = now_s + 2 * deadlines.SILENT_LAUNCHER.s

    def watch_silent(self, is_needed: Callable[[Incarnation], bool], now_s: float) -> None:
        """See ``HostWatch``. No host is judged while the agents are excused."""
        if now_s >= self._reconnected_s:
            self.watch.watch_silent(self._state.history.progress, is_needed, now_s)

    def resize(self, now_s: float) -> None:
        """Pass the policy's need for hosts to the backend."""
        state = self._state
        if not state.fleet.can_grow:
            return
        # Kubernetes recreates a lost pod by itself, but a SLURM job does not get a failed node back.
        demand = state.policy.host_demand(int(1000 * now_s), state.run.launch.cluster.backend == "slurm")
        state.fleet.acquire(demand.missing)
        for spares, most in demand.surplus:
            if released := state.fleet.release(state.workers.unused(spares), most):
                for host in released:
                    state.log.emit("host", host=host, state="released")
                    self.watch.forget(host)
                    state.workers.lose(host)
                    self.checks.forget(host)
                    self._decide(HostReleased(host), now_s)
                break  # The demand has changed.

    def _on_change(self, change: HostUp | HostLost, now_s: float) -> None:
        # A blocked host is lost only to the groups. Its agent and its workers still run.
        if isinstance(change, HostLost) and not self.watch.is_blocked(change.host):
            self._state.fleet.drop_if_silent(change.host, now_s)
            self._state.workers.lose(change.host)
        if change.host not in self._state.workers.own_hosts:  # The policy does not know those.
            self.checks.take(change, now_s)
