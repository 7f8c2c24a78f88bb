"""The data network, which only communicators use. Its faults last, while the management network stays healthy."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum

from simulator.network import Life
from simulator.world import World


class Symptom(Enum):
    """How a fault shows in a communicator that has a broken link. No error names a peer."""

    ERROR_AT_CULPRIT = "error_at_culprit"
    ERROR_AT_NEIGHBOR = "error_at_neighbor"
    ERROR_EVERYWHERE = "error_everywhere"
    FAILED_BUILD = "failed_build"
    """The culprit's builds fail, as do its operations on an earlier communicator."""
    HANGING_BUILD = "hanging_build"
    """No build ends, nor any operation on an earlier communicator."""
    SILENCE = "silence"


@dataclass(eq=False)
class LinkFault:
    """Broken links between the processes on ``hosts`` and those on ``peers``."""

    hosts: set[str]
    symptom: Symptom
    peers: frozenset[str] | None = None
    """None stands for all hosts, so that the culprits cannot reach each other either."""
    rank: int | None = None
    """The only group rank that is affected. None stands for all."""
    delay_ms: int = 0
    """How long an error takes to appear."""
    lives: frozenset[Life] | None = None
    """The processes with which the fault ends. With None, it stays with the host."""
    spares_tests: bool = False
    """If True, it shows only under the load of training, so every link test passes."""

    def afflicts(self, life: Life) -> bool:
        """Return True if ``life`` is a culprit."""
        is_affected = self.lives is None or life in self.lives
        return is_affected and life.host in self.hosts and self.rank in (None, life.rank)

    def cuts(self, culprit: Life, peer: Life) -> bool:
        """Return True if this fault afflicts ``culprit`` and keeps it from reaching ``peer``."""
        is_a_peer = self.peers is None or peer.host in self.peers
        return is_a_peer and peer is not culprit and self.afflicts(culprit)


class Fabric:
    """The faults of the data network that are in force."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.faults: list[LinkFault] = []
        self.changed_ms = 0
        """When a fault last began or passed. A launcher's repair does not count."""
        self.culprits: set[str] = set()
        """The hosts that have ever had a fault."""
        self._flapping: list[LinkFault] = []
        self._replacements: Counter[str] = Counter()

    def add(self, fault: LinkFault) -> None:
        """Begin a fault."""
        peers = "all" if fault.peers is None else sorted(fault.peers)
        self._world.trace(
            "fabric",
            "cuts {} from {} on rank {}: {} after {} ms, {}",
            sorted(fault.hosts),
            peers,
            fault.rank,
            fault.symptom.value,
            fault.delay_ms,
            "with the host" if fault.lives is None else "with the process",
        )
        self.faults.append(fault)
        self.culprits |= fault.hosts
        self.changed_ms = self._world.now_ms

    def remove(self, fault: LinkFault) -> None:
        """End a fault, unless it has ended. An operation that it has stopped stays stopped."""
        if fault in self.faults:
            self._world.trace("fabric", "heals {}", sorted(fault.hosts))
            self.faults.remove(fault)
            self.changed_ms = self._world.now_ms

    def flap(self, fault: LinkFault, down_ms: int, up_ms: int) -> None:
        """Begin a fault that keeps passing and returning, until ``stop_flapping``."""
        self._flapping.append(fault)

        def switch(is_down: bool) -> None:
            if fault in self._flapping and fault.hosts:
                (self.add if is_down else self.remove)(fault)
                self._world.scheduler.after(down_ms if is_down else up_ms, switch, not is_down)

        switch(True)

    def stop_flapping(self) -> None:
        """Leave each flapping link as it is now."""
        self._flapping.clear()

    def replace_host(self, host: str) -> None:
        """Put a sound machine in the place of ``host``."""
        self._replacements[host] += 1
        for fault in (*self.faults, *self._flapping):
            fault.hosts.discard(host)

    def machine(self, host: str) -> str:
        """Return the name of the machine that is now in the place of ``host``."""
        return host + "'" * self._replacements[host]

    def fault_between(self, life: Life, peers: Iterable[Life]) -> LinkFault | None:
        """Return a fault at either end of a link between ``life`` and one of ``peers``."""
        for peer in peers:
            for fault in self.faults:
                if fault.cuts(life, peer) or fault.cuts(peer, life):
                    return fault
        return None

    def fault_among(self, lives: list[Life], is_test: bool) -> LinkFault | None:
        """Return the oldest fault that breaks a link between two of ``lives``."""
        for fault in self.faults:
            if is_test and fault.spares_tests:
                continue
            if any(fault.cuts(culprit, peer) for culprit in filter(fault.afflicts, lives) for peer in lives):
                return fault
        return None
