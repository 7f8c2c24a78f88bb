"""Tracks which hosts are up, from the reports and silences of agents and backends, and informs the restart policy."""

from __future__ import annotations

import math
from collections.abc import Callable

from lighthouse.common.events import EventLog
from lighthouse.history.progress import RunProgress
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.cluster.fleet import Arrival, Fleet, Loss
from torchft_plus.core.launch.cluster.incarnations import Incarnation, Incarnations
from torchft_plus.core.launch.cluster.reachability import Silence, SilenceLimits, lost_hosts
from torchft_plus.core.launch.policy.host_status import HostPhase
from torchft_plus.core.launch.policy.interface import HostLost, HostUp
from torchft_plus.core.launch.watch.watchdog import hang_limits
from torchft_plus.pb import host_pb2 as pb


class HostWatch:
    """Reports each change of a host's state once.

    Args:
        run: the run file.
        fleet: the hosts.
        incarnations: the groups' incarnations, which are marked as lost on a lost host.
        log: the launcher's event log.
        decide: passes an event and the time to the policy.
    """

    def __init__(
        self,
        run: RunFile,
        fleet: Fleet,
        incarnations: Incarnations,
        log: EventLog,
        decide: Callable[[HostUp | HostLost, float], None],
    ) -> None:
        self._incarnations = incarnations
        self._log = log
        self._decide = decide
        self._fleet = fleet
        self._is_local = run.launch.is_local
        # Rule L5 allows one percent for clocks that drift.
        self._silence_limits = SilenceLimits(
            run.launch.cluster.host_start_s,
            hang_limits(run).evicted_ms / 1000 or math.inf,
            1.01 * run.fault_tolerance.outage_limit_ms / 1000,
        )
        self._is_up: dict[str, bool] = {}
        """Has an entry for each host that has connected or been lost."""
        self._hints: dict[str, str] = {}
        """For each host, the backend's reason to suspect that its agent is gone."""
        self._blocked: dict[str, str] = {}
        """The hosts on which a killed incarnation has not gone, each with its id."""
        self._replaceable: set[str] = set()
        """The hosts that have connected, and that neither the backend nor ``_replace`` has given up since."""

    def take(self, change: Arrival | Loss, now_s: float) -> None:
        """Handle an arrival or a loss. An uncertain loss counts only once the agent is silent too."""
        if isinstance(change, Arrival):
            self._arrived(change, now_s)
            return
        self._replaceable.discard(change.host)
        if change.certain:
            self._lose(change, now_s)
        else:
            self._hints[change.host] = change.reason

    def hosts_that_are(self, is_up: bool) -> set[str]:
        """Return the hosts that are up, or those that are lost."""
        return {host for host, state in self._is_up.items() if state is is_up}

    def condemn(self, host: str, reason: str) -> None:
        """Have a host replaced that the policy counts as lost. Its next agent brings it back."""
        self._is_up[host] = False
        self._emit(host, "lost", certain=True, reason=reason, replica_id="")
        self._replace(host)

    def forget(self, host: str) -> None:
        """Forget a host that the run has given back."""
        self._is_up.pop(host, None)
        self._blocked.pop(host, None)
        self._hints.pop(host, None)
        self._replaceable.discard(host)

    def block(self, incarnation: Incarnation, now_s: float) -> None:
        """Count the hosts as lost on which killed ranks are stuck, for example in a driver, until those have gone."""
        for host in incarnation.hosts:
            part = incarnation.parts.get(host)
            if host in incarnation.lost or (part is not None and part.gone):
                continue
            self._blocked[host] = incarnation.id
            self._is_up[host] = False
            # A process with a pending SIGKILL runs no more of its code.
            certain = part is not None and host not in self._fleet.silences(now_s)
            reason = f"a rank of {incarnation.replica_id} is still there {deadlines.KILLED_RANK_S:g} s after SIGKILL"
            self._emit(host, "lost", certain=certain, reason=reason, replica_id="")
            self._decide(HostLost(host), now_s)
            self._incarnations.lose(host, certain)

    def is_blocked(self, host: str) -> bool:
        """Return whether the host counts as lost only because of ``block``."""
        return host in self._blocked

    def update(self, host: str, state: pb.IncarnationState, now_s: float) -> None:
        """Use a blocked host again if this report shows that its killed ranks have gone."""
        if state.gone and self._blocked.get(host) == state.incarnation:
            del self._blocked[host]
            self._is_up[host] = True
            self._emit(host, "up")
            self._decide(HostUp(host), now_s)

    def watch_silent(
        self, progress: RunProgress, is_needed: Callable[[Incarnation], bool], now_s: float
    ) -> None:
        """Declare those unreachable hosts lost that ``lost_hosts`` selects."""
        silences = {
            host: Silence(
                for_s,
                host in self._hints or self._fleet.has_disconnected(host),
                self._fleet.is_withdrawn(host),
            )
            for host, for_s in self._fleet.silences(now_s).items()
        }
        for host in self._replaceable.intersection(silences):
            if self._is_up.get(host) is False and silences[host].for_s > self._silence_limits.paused_s:
                self._replace(host)
        in_doubt = [host for host in silences if self._is_up.get(host) is not False]
        if not in_doubt:
            return
        heard_of = self._is_up.keys() | self._hints.keys()
        incarnations = self._incarnations.current.values()
        placed = {host for incarnation in incarnations for host in incarnation.hosts}
        if all(
            silences[host].is_withdrawn and host not in heard_of and host not in placed for host in in_doubt
        ):
            return  # They have yet to leave the queue.
        needed = set(filter(is_needed, incarnations))
        for host, reason in lost_hosts(
            silences, incarnations, needed, heard_of, progress, self._silence_limits
        ).items():
            has_ranks = any(host in one.hosts and not one.is_gone for one in incarnations)
            if has_ranks and self._is_up.get(host) is not False and not silences[host].has_ended:
                self._replace(host)
            self._lose(Loss(host, self._best_reason(host, reason)), now_s)

    def _best_reason(self, host: str, own_reason: str) -> str:
        """Return why a silent host is lost, in the scheduler's words if it has any."""
        status = self._fleet.observe().get(host)
        reason = self._hints.get(host, own_reason)
        if status is None or not status.reason:
            return reason
        if status.phase is HostPhase.GONE:
            return status.reason
        has_never_started = status.phase is HostPhase.STARTING and host not in self._is_up
        return f"{reason} ({status.reason})" if has_never_started else reason

    def _replace(self, host: str) -> None:
        """Ask for another host, because the scheduler waits much longer for a silent node."""
        self._replaceable.discard(host)
        self._fleet.replace(host)

    def _arrived(self, arrival: Arrival, now_s: float) -> None:
        host = arrival.host
        self._replaceable.add(host)
        self._hints.pop(host, None)
        ids = arrival.incarnations
        if arrival.is_same_agent:
            ids |= self._incarnations.repeat_starts(host)
        lacking = self._incarnations.arrived(host, ids, arrival.certain)
        if any(
            incarnation is self._incarnations.current.get(incarnation.replica_id) for incarnation in lacking
        ):
            self._report_loss(Loss(host, "its agent no longer has the group's ranks", arrival.certain), now_s)
        if self._blocked.get(host) not in arrival.incarnations:
            self._blocked.pop(host, None)
        if not (self._is_up.get(host) or host in self._blocked):
            self._is_up[host] = True
            if not self._is_local:
                self._emit(host, "up", pid=arrival.pid)
            self._decide(HostUp(host), now_s)

    def _lose(self, loss: Loss, now_s: float) -> None:
        if self._is_up.get(loss.host) is not False:
            self._report_loss(loss, now_s)
        self._incarnations.lose(loss.host, loss.certain)

    def _report_loss(self, loss: Loss, now_s: float) -> None:
        self._is_up[loss.host] = False
        incarnation = next(
            (
                incarnation
                for incarnation in self._incarnations.current.values()
                if loss.host in incarnation.hosts
            ),
            None,
        )
        name, injected = (
            (incarnation.replica_id, incarnation.injected) if incarnation is not None else ("", False)
        )
        self._emit(loss.host, "lost", certain=loss.certain, reason=loss.reason, replica_id=name)
        self._decide(HostLost(loss.host, injected), now_s)

    def _emit(self, host: str, state: str, **fields: object) -> None:
        if node := self._fleet.node_of(host):
            fields["node"] = node
        self._log.emit("host", host=host, state=state, **fields)
