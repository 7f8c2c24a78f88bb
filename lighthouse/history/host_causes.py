"""Adds the scheduler's reason to the failures that it explains, whichever of the two is logged first. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace

from lighthouse.history.event import Event
from lighthouse.history.nodes import Nodes
from lighthouse.history.timeline import Timeline

_AFTER_FAILURE_S = 60.0
"""A scheduler signals the ranks first, and the launcher reads its listing only now and then."""
_AFTER_LOSS_S = 600.0
"""SLURM and Kubernetes give up a silent node after five minutes."""


@dataclass(slots=True)
class _Unexplained:
    timeline: Timeline
    until: float
    label: str
    """The host and the node that it had at the time."""


class HostCauses:
    """Remembers the last failure on each host, for as long as the scheduler may still explain it."""

    def __init__(self, nodes: Nodes) -> None:
        self.hosts: dict[str, tuple[str, ...]] = {}
        """Those of each group's last incarnation."""
        self._nodes = nodes
        self._unexplained: dict[str, _Unexplained] = {}
        self._gone: dict[str, str] = {}
        """Why each host was taken away, until it is used again. By then the scheduler may have it queued."""

    def add(self, event: Event) -> None:
        """Process one event."""
        if event.kind == "run" and isinstance(placed := event.fields.get("placed"), dict):
            self.hosts |= {name: replace(event, fields=placed).texts(name) for name in placed}
        elif event.kind == "spawn":
            self.hosts[event.subject] = event.texts("hosts")
            for host in event.texts("hosts"):
                self._unexplained.pop(host, None)
        elif event.kind == "host" and event.text("state") == "up":
            self._forget(event.text("host"))
        elif event.kind == "host" and event.text("state") == "lost":
            self._wait_longer(event)
        elif event.kind == "scheduler":
            for host in event.texts("hosts"):
                self._take_phase(host, event)

    def watch(self, timeline: Timeline) -> None:
        """Take a failure that has just begun."""
        failure = timeline.failure
        if failure.injected:
            return
        for host in self.hosts.get(failure.replica_id, ()):
            until = failure.time + _AFTER_FAILURE_S
            self._unexplained[host] = _Unexplained(timeline, until, self._nodes.label(host))
            self._explain(host, failure.time)

    def why_gone(self, group: str) -> str:
        """Return the scheduler's reason if it has taken away a host of the group's last incarnation."""
        return next(filter(None, map(self._gone.get, self.hosts.get(group, ()))), "")

    def _take_phase(self, host: str, event: Event) -> None:
        if event.text("phase") == "gone":
            self._gone[host] = event.text("reason")
            self._explain(host, event.time)
        elif event.text("phase") == "running":
            self._gone.pop(host, None)

    def _wait_longer(self, loss: Event) -> None:
        if (waiting := self._unexplained.get(loss.text("host"))) and waiting.timeline.healed_step is None:
            waiting.until = loss.time + _AFTER_LOSS_S
            self._explain(loss.text("host"), loss.time)

    def _explain(self, host: str, time: float) -> None:
        reason = self._gone.get(host)
        if not reason or (waiting := self._unexplained.pop(host, None)) is None:
            return
        timeline = waiting.timeline
        # A group that was only cut off can return on the same host, whose later end then has another cause.
        has_returned = timeline.healed_step is not None and not timeline.has("restarted")
        if time <= waiting.until and not (has_returned or timeline.host_cause):
            timeline.blame_host(waiting.label, reason)

    def _forget(self, host: str) -> None:
        self._unexplained.pop(host, None)
        self._gone.pop(host, None)
