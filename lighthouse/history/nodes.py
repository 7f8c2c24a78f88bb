"""Follows on which node each host runs, and what the scheduler says of it. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import zip_longest

from lighthouse.history.event import Event

WAITING_PHASES = ("queued", "starting")
"""The phases of a host that the scheduler has yet to deliver."""


def host_label(host: str, node: str) -> str:
    """Return "host-1-0 (n2)", or only the host if the node is unknown or has the same name."""
    # Either of them may lack the domain.
    is_same = f"{host}.".startswith(f"{node}.") or node.startswith(f"{host}.")
    return host if is_same or not node else f"{host} ({node})"


def placements(scheduler: Event) -> dict[str, str]:
    """Return the hosts of an event ``scheduler``, each with its node or an empty string."""
    hosts = scheduler.texts("hosts")
    return dict(zip_longest(hosts, scheduler.texts("nodes")[: len(hosts)], fillvalue=""))


class Nodes:
    """The nodes of a run's hosts, from the launcher's events."""

    def __init__(self) -> None:
        self.names: dict[str, str] = {}
        """The last known node of each host. It outlasts the host's loss, which may be logged later."""
        self._scheduled: set[str] = set()
        """The hosts whose node a scheduler has named."""
        self._left: set[str] = set()
        """The hosts that are no longer on that node."""
        self._waiting: dict[str, str] = {}
        self._gone: dict[str, str] = {}
        """These two have the scheduler's reason for each host that is in such a phase."""

    def add(self, event: Event) -> None:
        """Process one event."""
        if event.kind == "scheduler":
            for host, node in placements(event).items():
                self._take_phase(host, event.text("phase"), event.text("reason"))
                if node:
                    self._scheduled.add(host)
                    self._take_node(host, node)
                elif event.text("phase") != "running":
                    self._left.add(host)
        elif event.kind == "host":
            host = event.text("host")
            if event.text("node"):
                self._take_node(host, event.text("node"))
            if event.text("state") == "up":  # The agent can be faster than the scheduler's listing.
                self._take_phase(host, "running", "")

    def label(self, host: str) -> str:
        """Return the host's name for a message, with its node if that has another name."""
        return host_label(host, self.names.get(host, ""))

    def machine(self, host: str) -> str:
        """Return a name for the host's machine that also holds in other launches. A scheduler may put a host on any node."""
        return self.names[host] if host in self._scheduled else self.label(host)

    def current_label(self, host: str) -> str:
        """Like ``label``, but without a node that the host has left."""
        return host if host in self._left else self.label(host)

    def why_gone(self, host: str) -> str:
        """Return the scheduler's reason if the host is gone, or an empty string."""
        return self._gone.get(host, "")

    def why_waiting(self, host: str) -> str:
        """Return the scheduler's reason if it has yet to deliver the host, or an empty string."""
        return self._waiting.get(host, "")

    def why_lacking(self, hosts: Iterable[str]) -> str:
        """Return the scheduler's reason why a group with these hosts has to wait, or an empty string."""
        own = [self.why_waiting(host) or self.why_gone(host) for host in hosts]
        # Any host that arrives can take the place of a lost one.
        return next((reason for reason in (*own, *self._waiting.values()) if reason), "")

    def _take_node(self, host: str, node: str) -> None:
        self.names[host] = node
        self._left.discard(host)

    def _take_phase(self, host: str, phase: str, reason: str) -> None:
        self._waiting.pop(host, None)
        self._gone.pop(host, None)
        if phase in WAITING_PHASES:
            self._waiting[host] = reason
        elif phase == "gone":
            self._gone[host] = reason
