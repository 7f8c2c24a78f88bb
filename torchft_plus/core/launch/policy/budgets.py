"""Counts failures within a time window, and tracks the hosts that they are charged to. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum

from lighthouse.history.nodes import host_label
from torchft_plus.core.launch.policy.host_status import HostAvailability

_MOST_DOUBLINGS = 40


def doubled(first_ms: int, times: int) -> int:
    """Return ``first_ms``, doubled ``times`` times."""
    return first_ms << min(times, _MOST_DOUBLINGS)


class Budget:
    """Allows ``allowed`` failures within any ``window_ms``."""

    def __init__(self, allowed: int, window_ms: int) -> None:
        self._allowed = allowed
        self._window_ms = window_ms
        self._times_ms: deque[int] = deque()

    @property
    def spent(self) -> int:
        """The failures in the window that ended with the last one."""
        return len(self._times_ms)

    @property
    def excess(self) -> int:
        """The number of failures in the window beyond those allowed."""
        return max(0, self.spent - self._allowed)

    def charge(self, now_ms: int) -> None:
        """Count a failure."""
        self._times_ms.append(now_ms)
        while now_ms - self._times_ms[0] >= self._window_ms:
            self._times_ms.popleft()

    def save(self, offset_ms: int) -> list[int]:
        """Return the times of the failures, plus ``offset_ms``."""
        return [time_ms + offset_ms for time_ms in self._times_ms]

    def restore(self, times_ms: list[int], offset_ms: int) -> None:
        """Restore the state that ``save`` returned."""
        self._times_ms = deque(time_ms - offset_ms for time_ms in times_ms)

    def describe(self) -> str:
        """Return the end of a message that starts with the name of the group or host."""
        return f"failed {self.spent} times within {self._window_ms / 1000:g} s"


class HostState(Enum):
    """The state of a host's agent."""

    EXPECTED = "expected"
    UP = "up"
    LOST = "lost"


@dataclass(slots=True, eq=False)
class Host:
    """A host that runs one group, or part of one."""

    name: str
    budget: Budget
    state: HostState = HostState.EXPECTED
    availability: HostAvailability = HostAvailability.PRESENT
    node: str = ""
    """The scheduler's name of its last machine, to which its failures belong."""
    failed_audits: int = 0
    exclusions: int = 0
    """How often the host has been excluded. Each earlier launch in which it was at fault counts as once."""
    free_from_ms: int = 0
    """For a spare, the earliest time at which a group may move to it."""
    notice_ms: int | None = None
    """The deadline of its preemption notice, if it has one."""
    half_time_ms: int | None = None
    """When half of the notice's time has passed."""
    spared_ms: int | None = None
    """When the notice is taken to have been withdrawn."""

    @property
    def label(self) -> str:
        """Its name in a message, followed by that of its node if they differ."""
        return host_label(self.name, self.node)


def labels_of(hosts: Iterable[Host]) -> str:
    """Return the hosts' names for a message."""
    return ", ".join(host.label for host in hosts)


class SpareHosts:
    """The hosts without a group. An excluded host is usable again after one window; each further exclusion doubles that."""

    def __init__(self, hosts: list[Host], window_ms: int) -> None:
        self._hosts = hosts
        self._window_ms = window_ms

    @property
    def names(self) -> list[str]:
        """The names of all spares, usable or not."""
        return [host.name for host in self._hosts]

    def count_free(self, now_ms: int) -> int:
        """Return the number of spares that a group may move to now."""
        return sum(host.state is HostState.UP and host.free_from_ms <= now_ms for host in self._hosts)

    def __iter__(self) -> Iterator[Host]:
        return iter(self._hosts)

    def remove(self, host: Host) -> None:
        """Remove a spare that the run no longer has."""
        self._hosts.remove(host)

    def take(self, now_ms: int) -> Host:
        """Remove and return the host that has been free the longest, of those that were excluded least often."""
        self._hosts.sort(
            key=lambda host: (
                host.state is not HostState.UP or host.free_from_ms > now_ms,
                host.exclusions,
                host.free_from_ms,
            )
        )
        return self._hosts.pop(0)

    def add(self, host: Host, free_from_ms: int) -> None:
        """Make ``host`` a spare that is usable from ``free_from_ms``."""
        host.free_from_ms = max(free_from_ms, host.spared_ms or 0)
        self._hosts.append(host)

    def exclude(self, host: Host, now_ms: int) -> int:
        """Keep groups off ``host`` for a time. Returns how long, in ms."""
        for_ms = doubled(self._window_ms, host.exclusions)
        host.exclusions += 1
        self.add(host, now_ms + for_ms)
        return for_ms
