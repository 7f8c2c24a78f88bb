"""Follows the groups that the Lighthouse has left out because they fail its link tests (rule L17). Pure."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace

from lighthouse.history.event import Event
from lighthouse.history.faults import DeadLinks
from lighthouse.history.nodes import Nodes
from lighthouse.history.units import first_few

LINK_TESTS = ("suspect", "cleared")
"""The kinds of events with a test's result. A launcher logs those of a separate Lighthouse as its own."""
_REPAIRS = {"restart": "restarts it", "move": "moves it to another host", "none": "leaves it waiting"}


@dataclass(frozen=True, slots=True)
class Suspect:
    """What the tests show about one group."""

    replica_id: str
    ranks: tuple[int, ...]
    nodes: tuple[str, ...]
    """The hosts of those ranks: by the launcher's names if there are any, and otherwise by their own."""
    is_proven: bool
    evidence: str
    repair: str = ""
    """The launcher's last decision."""
    labels: tuple[str, ...] = ()
    """``nodes`` for a message, with the machines' names."""

    @property
    def place(self) -> str:
        """Such as "rank 1 on node-7". Empty if neither is known."""
        ranks = f"rank{'s' * (len(self.ranks) > 1)} {first_few(self.ranks)}" if self.ranks else ""
        return " on ".join(part for part in (ranks, first_few(self.labels or self.nodes)) if part)

    @property
    def cause(self) -> str:
        """Why it is out. It names a fault only if the tests prove one."""
        at = f" at {self.place}" if self.place else ""
        return f"a network fault{at}" if self.is_proven else f"failed link tests{at}, with no proven culprit"

    @property
    def text(self) -> str:
        """All that is known, in one message."""
        text = f"{self.replica_id} is left out because of {self.cause}: {self.evidence}"
        return f"{text}; {self.repair}" if self.repair else text


def failing_ranks(event: Event) -> tuple[int, ...]:
    """Return the ranks that an event ``suspect`` names."""
    return tuple(int(rank) for rank in event.texts("ranks") if rank.isdecimal())


def repair_text(event: Event) -> str:
    """Describe the launcher's event ``repair``."""
    action = event.text("action")
    return f"the launcher {_REPAIRS.get(action, action)}, since {event.text('reason')}"


class Suspects:
    """A group is a suspect from a failed test until it passes one or joins a later quorum, across its restarts."""

    def __init__(self, nodes: Nodes) -> None:
        self._machines = nodes
        self.current: dict[str, Suspect] = {}
        self.last_tests: dict[str, Event] = {}
        """The newest event ``suspect`` of each of them."""
        self.host_faults: Counter[str] = Counter()
        """The proven faults of each host. Further tests of the same suspect do not count, and nor do injected faults."""
        self.injected = DeadLinks()
        self._hosts: dict[str, tuple[str, ...]] = {}
        self._incarnations: dict[str, str] = {}
        """These two are known only from a launcher."""
        self._ranks = 0
        self._quorum_id = 0
        self._left_out_of: dict[str, int] = {}
        """The newest quorum at the time of each suspect's last test."""

    def add(self, event: Event) -> str | None:
        """Process one event. Return a message if it has changed what is known."""
        group = event.subject
        self.injected.add(event)
        match event.kind:
            case "run":
                self._ranks = event.integer("ranks_per_replica")
                if isinstance(placed := event.fields.get("placed"), dict):
                    self._hosts |= {name: replace(event, fields=placed).texts(name) for name in placed}
            case "spawn":
                self._hosts[group] = event.texts("hosts")
                self._incarnations[group] = event.text("incarnation")
            case "suspect" if self.concerns_group(event):
                return self._suspect(event)
            case "repair":
                if group in self.current:
                    self.current[group] = replace(self.current[group], repair=repair_text(event))
                return f"{group} fails the link tests: {repair_text(event)}"
            case "cleared" if group in self.current and self.concerns_group(event):
                self._forget(group)
                return f"{group} is no longer a suspect, and may rejoin"
            case "quorum":
                self._quorum_id = max(self._quorum_id, event.integer("quorum_id"))
                # A restarted Lighthouse knows no suspects, and clears none.
                if group in self.current and event.integer("quorum_id") > self._left_out_of[group]:
                    self._forget(group)
            case _:
                pass
        return None

    def concerns_group(self, event: Event) -> bool:
        """Return False for the test of a successor or of a replaced incarnation, which leaves the group as it is."""
        return self._incarnations.get(event.subject, "") in ("", event.text("incarnation"))

    def _suspect(self, event: Event) -> str | None:
        group = event.subject
        known = self.current.get(group)
        ranks = failing_ranks(event)
        hosts = self._nodes(event, ranks)
        found = Suspect(
            group,
            ranks,
            hosts,
            is_proven=bool(event.fields.get("proven")),
            evidence=event.text("reason").rstrip("."),
            repair=known.repair if known else "",
            labels=tuple(map(self._machines.label, hosts)),
        )
        self.last_tests[group] = event
        self._left_out_of[group] = self._quorum_id
        was_proven = known is not None and known.is_proven and known.nodes == found.nodes
        if found.is_proven and not was_proven and group not in self.injected:
            self.host_faults.update(found.nodes)
        self.current[group] = found
        return None if known is not None and known.cause == found.cause else replace(found, repair="").text

    def _nodes(self, event: Event, ranks: tuple[int, ...]) -> tuple[str, ...]:
        hosts = self._hosts.get(event.subject)
        if not (hosts and self._ranks):
            return event.texts("hosts")
        places = {rank * len(hosts) // self._ranks for rank in ranks}
        return tuple(host for place, host in enumerate(hosts) if place in places) or hosts

    def _forget(self, group: str) -> None:
        del self.current[group]
        del self.last_tests[group]
        del self._left_out_of[group]
