"""The supervisor's interface to the hosts of a run, and its implementation for a single machine."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from lighthouse.common.addresses import is_wildcard, join_address, parse_address
from lighthouse.common.events import EventLog
from lighthouse.history.event import Event
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.events.event_follower import EventFollower
from torchft_plus.core.launch.host.agent import HostAgent
from torchft_plus.core.launch.host.notices import NoticeWatch
from torchft_plus.core.launch.policy.host_status import Allocation, HostStatus, Offer, Protection
from torchft_plus.pb import host_pb2 as pb


@dataclass(frozen=True, slots=True)
class Arrival:
    """A host's agent has connected or reconnected, and runs exactly these incarnations."""

    host: str
    incarnations: frozenset[str] = frozenset()
    pid: int = 0
    certain: bool = True
    """Whether unlisted ranks are known to be dead. They are not if the previous agent ran on another machine."""
    is_same_agent: bool = False
    """Whether no other agent can have received an order since the last arrival."""


@dataclass(frozen=True, slots=True)
class Loss:
    """The agent of a host has ended, or may have."""

    host: str
    reason: str
    certain: bool = False
    """Whether the agent and its ranks are known to be dead."""


@dataclass(slots=True)
class Updates:
    """The result of one poll of all hosts. The fields must be processed in this order."""

    events: list[Event] = field(default_factory=list[Event])
    incarnations: list[tuple[str, pb.IncarnationState]] = field(
        default_factory=list[tuple[str, pb.IncarnationState]]
    )
    hosts: list[Arrival | Loss] = field(default_factory=list[Arrival | Loss])
    checks: list[tuple[str, pb.CheckResult]] = field(default_factory=list[tuple[str, pb.CheckResult]])


Runs = Callable[[str, str], bool]
"""Takes a host and a group, and returns whether the host runs part of the group's current incarnation."""


class Fleet(Protocol):
    """The agents of all hosts. Only ``close`` may block, and only briefly."""

    hosts: tuple[str, ...]
    own_host: str
    """The address at which the hosts reach the launcher's machine."""
    offer: Offer

    @property
    def descriptors(self) -> list[int]:
        """File descriptors, one of which is readable when ``poll`` has updates."""
        ...

    def open(self, now_s: float) -> None:
        """Start the agents."""
        ...

    def address_of(self, host: str) -> str:
        """Return the address at which the other hosts reach this one."""
        ...

    def slot_of(self, host: str) -> int:
        """Return the index of the host's slice of its machine's GPUs."""
        ...

    def send(self, host: str, order: pb.HostOrder) -> None:
        """Send an order. If the agent is disconnected, the order is lost, and the state is reconciled at its next ``Arrival``."""
        ...

    def poll(self, now_s: float, lighthouse: str, calm: bool, runs: Runs) -> Updates:
        """Send the agents the Lighthouse's address and whether all groups are training, and collect their updates.

        A group's events are accepted only from a host that ``runs`` it. Otherwise a lost host that returns could report the end
        of an old incarnation as that of the current one.
        """
        ...

    def silences(self, now_s: float) -> Mapping[str, float]:
        """Return the unreachable hosts, each with the seconds since its last report."""
        ...

    def has_disconnected(self, host: str) -> bool:
        """Return whether the host's agent was connected, and no longer is."""
        ...

    def drop_if_silent(self, host: str, now_s: float) -> None:
        """Disconnect a silent agent. If it was only slow, it reconnects, and that ``Arrival`` brings its host back."""
        ...

    def observe(self) -> Mapping[str, HostStatus]:
        """Return what the scheduler last said of the hosts. See ``Backend.observe``."""
        ...

    def node_of(self, host: str) -> str:
        """Return the name of the machine on which the host's last agent ran, or an empty string."""
        ...

    def is_withdrawn(self, host: str) -> bool:
        """Return whether the scheduler no longer runs the instance on which the host's last agent ran."""
        ...

    def add(self, host: str, now_s: float) -> None:
        """Make a host of the reserve part of the run."""
        ...

    def request(self, allocation: Allocation) -> None:
        """Ask the scheduler for these hosts."""
        ...

    def release(self, allocation: Allocation) -> None:
        """Give these hosts back, and disconnect their agents."""
        ...

    def replace(self, host: str, instance: str | None = None) -> None:
        """Ask for another instance of a host, if the backend can. By default, that of its last agent is ended."""
        ...

    def protect(self, protection: Protection) -> None:
        """See ``Backend.protect``."""
        ...

    def close(self, now_s: float, keep_ranks: bool = False) -> bool:
        """Stop all ranks and agents, or leave them to the next launcher. Call it repeatedly until it returns True."""
        ...


class LocalFleet:
    """This machine, with one agent in this process. Each host is a slice of its GPUs. See ``Fleet``.

    Args:
        run: the checked run file.
        folder: the run folder.
        environment: the environment that the ranks inherit.
        events: the launcher's event log.
        follower: receives the events of this machine.
    """

    def __init__(
        self,
        run: RunFile,
        folder: Path,
        environment: Mapping[str, str],
        events: EventLog,
        follower: EventFollower,
    ) -> None:
        self.hosts = tuple(f"host_{index}" for index in range(run.launch.host_count))
        self.own_host = "127.0.0.1"
        self.offer = Offer()
        self._agent = HostAgent(run, folder, environment, events)
        self._follower = follower
        self._host_of: dict[str, str] = {}
        self._is_up = False
        self._restore = contextlib.ExitStack()
        self._notices = NoticeWatch(run, self.hosts, folder / "logs", environment, events)

    @property
    def descriptors(self) -> list[int]:
        return self._agent.descriptors

    def open(self, now_s: float) -> None:
        self._agent.open(now_s)
        if threading.current_thread() is threading.main_thread():
            previous = signal.signal(signal.SIGUSR2, self._notices.on_signal)
            self._restore.callback(signal.signal, signal.SIGUSR2, previous)

    def address_of(self, host: str) -> str:
        return "127.0.0.1"

    def slot_of(self, host: str) -> int:
        return self.hosts.index(host)

    def send(self, host: str, order: pb.HostOrder) -> None:
        if order.HasField("start"):
            self._host_of[order.start.incarnation] = host
        elif order.HasField("start_worker"):
            self._host_of[order.start_worker.incarnation] = host
        if order.inject.action != "kill_host":
            self._agent.execute(order)
            return
        for name in [name for name, its_host in self._host_of.items() if its_host == host]:
            self._agent.execute(pb.HostOrder(signal=pb.SignalIncarnation(incarnation=name, signal="SIGKILL")))

    def poll(self, now_s: float, lighthouse: str, calm: bool, runs: Runs) -> Updates:
        if is_wildcard(lighthouse):
            host, port = parse_address(lighthouse)
            lighthouse = join_address("::1" if ":" in host else "127.0.0.1", port)
        self._agent.lighthouse_address = lighthouse
        self._agent.calm = calm
        self._notices.poll(now_s)
        incarnations = [
            (self._host_of[state.incarnation], state)
            for state in self._agent.poll(now_s)
            if state.incarnation in self._host_of
        ]
        for _, state in incarnations:
            if state.gone:
                del self._host_of[state.incarnation]
        # The logs are read after the exits, so that a rank's last events are known when its exit is judged.
        updates = Updates(self._follower.read(), incarnations, checks=self._agent.checker.poll(now_s))
        # The first ranks wait for the zygote, whose imports each of them would otherwise repeat.
        if lighthouse and not (self._is_up or self._agent.importing):
            self._is_up = True
            updates.hosts += map(Arrival, self.hosts)
        return updates

    def silences(self, now_s: float) -> Mapping[str, float]:
        return {}

    def has_disconnected(self, host: str) -> bool:
        return False

    def drop_if_silent(self, host: str, now_s: float) -> None: ...

    def observe(self) -> Mapping[str, HostStatus]:
        return {}

    def node_of(self, host: str) -> str:
        return ""

    def is_withdrawn(self, host: str) -> bool:
        return False

    def add(self, host: str, now_s: float) -> None: ...

    def request(self, allocation: Allocation) -> None: ...

    def release(self, allocation: Allocation) -> None: ...

    def replace(self, host: str, instance: str | None = None) -> None: ...

    def protect(self, protection: Protection) -> None: ...

    def close(self, now_s: float, keep_ranks: bool = False) -> bool:
        is_closed = self._notices.close() & self._agent.close()
        if is_closed:
            self._restore.close()
        return is_closed
