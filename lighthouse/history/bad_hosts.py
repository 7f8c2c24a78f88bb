"""Collects the evidence against machines over the launches of a training. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from lighthouse.history.event import Event
from lighthouse.history.nodes import Nodes
from lighthouse.history.suspects import Suspects

_DAY_S = 86_400.0
_MOST_DAYS = 14
_RELAPSE_S = 1_800.0
"""A group that fails this soon after a move has taken the fault along, so its last host was not the cause."""
LOGS = ("launcher", "lighthouse")
"""The event logs that hold the evidence."""
LASTING_FAILURES = 2
"""A single failed test or broken quorum may be due to a slow group or a passing outage."""


@dataclass(frozen=True, slots=True)
class BadHost:
    """A machine that later launches should avoid."""

    node: str
    """The scheduler's name for it, or else its own or the run's."""
    faults: int
    """The number of launches in which it was at fault."""
    time: float
    """That of the last evidence."""
    reason: str
    """A clause, such as "has a network fault"."""

    def is_forgiven(self, now: float) -> bool:
        """Return True after a day without new evidence for each launch in which it was at fault."""
        return now - self.time > min(self.faults, _MOST_DAYS) * _DAY_S


class BadHosts:
    """Takes the events of all launches, oldest first."""

    def __init__(self) -> None:
        self._earlier: dict[str, BadHost] = {}
        """What the launches before the present one have found."""
        self._time = 0.0
        self._begin_launch(is_local=False)

    def add(self, event: Event) -> None:
        """Process one event."""
        if event.replica_id not in LOGS:
            return
        if event.kind == "run":
            self._earlier = {host.node: host for host in self.current()}
            self._begin_launch(is_local=event.text("backend") == "local")
        self._time = max(self._time, event.time)
        if self._is_local:  # There is no other machine.
            return
        self._nodes.add(event)
        self._suspects.add(event)
        match event.kind:
            case "suspect" if self._suspects.concerns_group(event):
                self._take_suspect(event)
            case "cleared" if self._suspects.concerns_group(event):
                self._failing.pop(event.subject, None)
            case "moved" if event.fields.get("excluded"):
                evidence = self._evidence([event.text("left")], event, event.text("reason"))
                self._left.setdefault(event.subject, {}).update(evidence)
            case "exit" if event.subject in self._left and event.integer("status"):
                left = self._left[event.subject].items()
                self._left[event.subject] = {
                    node: one for node, one in left if event.time - one.time > _RELAPSE_S
                }
            case "host_check" if event.fields.get("passed"):
                self._failing.pop(f"host {event.text('host')}", None)
            case "host_check":
                evidence = self._evidence([event.text("host")], event, "fails the host check")
                self._failing[f"host {event.text('host')}"] = evidence
            case _:
                pass

    def current(self, now: float | None = None) -> list[BadHost]:
        """Return the machines that are not forgiven at ``now``, by default at the last event. The worst come first."""
        hosts = self._earlier | self._found
        for failing in (*self._failing.values(), *self._left.values()):
            hosts |= failing
        remembered = [host for host in hosts.values() if not host.is_forgiven(now or self._time)]
        return sorted(remembered, key=lambda host: (-host.faults, -host.time))

    def _begin_launch(self, is_local: bool) -> None:
        self._is_local = is_local
        self._nodes = Nodes()
        self._suspects = Suspects(self._nodes)
        self._found: dict[str, BadHost] = {}
        self._failing: dict[str, dict[str, BadHost]] = {}
        """By group or host, the evidence that a passed test withdraws."""
        self._left: dict[str, dict[str, BadHost]] = {}
        """By group, the machines from which it was moved."""

    def _take_suspect(self, event: Event) -> None:
        suspect = self._suspects.current[event.subject]
        failures = event.integer("failures")
        if not (suspect.is_proven and failures) or event.subject in self._suspects.injected:
            return
        if len(suspect.nodes) > 1 and not suspect.ranks:  # Any one of them may be at fault.
            return
        if event.integer("broken_quorums") >= LASTING_FAILURES:
            self._found |= self._evidence(list(suspect.nodes), event, "keeps breaking quorums")
        elif failures >= LASTING_FAILURES:
            self._failing[event.subject] = self._evidence(list(suspect.nodes), event, "has a network fault")

    def _evidence(self, hosts: list[str], event: Event, reason: str) -> dict[str, BadHost]:
        evidence: dict[str, BadHost] = {}
        for node in (self._nodes.names.get(host, host) for host in hosts):
            earlier = self._earlier.get(node)
            faults = 0 if earlier is None or earlier.is_forgiven(event.time) else earlier.faults
            evidence[node] = BadHost(node, faults + 1, event.time, reason)
        return evidence
