"""Tracks the incarnations of all groups. Turns policy effects into host orders, and host reports into policy events."""

from __future__ import annotations

import signal
import uuid
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field

from lighthouse.common.events import EventLog
from lighthouse.common.messages import Process
from lighthouse.history.event import Event
from torchft_plus.launch.fleet import Fleet
from torchft_plus.pb import host_pb2 as pb


@dataclass(slots=True, eq=False)
class Life:
    """One incarnation of a group, on all its hosts."""

    replica_id: str
    incarnation: str
    hosts: tuple[str, ...]
    origin: str = ""
    """How it started: "standby", "rank" (one rank was replaced), or empty, in which case its hosts report if it was forked."""
    number: int = 0
    """Its ordinal among the group's incarnations, starting at 1. It is 0 for a standby."""
    parts: dict[str, pb.LifeState] = field(default_factory=dict[str, pb.LifeState])
    lost: dict[str, bool] = field(default_factory=dict[str, bool])
    """Maps each host that will send no more reports about it to whether its ranks there are known to be dead."""
    start: pb.StartLife | None = None
    """The start order for the remaining hosts, held until the first host has chosen a port."""
    ending: str = ""
    """The last terminating signal, kept to resend to a host that missed it."""
    predecessor: Life | None = None
    """The previous incarnation, until its surviving ranks have unwound."""
    seen_exits: set[int] = field(default_factory=set[int])
    told: set[str] = field(default_factory=set[str])
    """The one-time transitions that have been handled; see ``once``."""
    injected: bool = False
    told_to_leave: bool = False
    """An operator or an injected fault made it exit, so status 0 does not mean that the work is done."""
    asked: bool = False
    """It was asked to exit because the run is over."""
    failed: bool = False
    """A rank failed, or a host was lost."""
    doomed: bool = False
    """An injected fault will terminate all its ranks."""

    @property
    def pids(self) -> list[int]:
        """Process ids, by rank, as far as they are known."""
        return [pid for host in self.hosts if host in self.parts for pid in self.parts[host].pids]

    @property
    def is_gone(self) -> bool:
        """Whether every host is lost or has reported the incarnation as gone, so that there is nothing to wait for."""
        return all(host in self.lost or (host in self.parts and self.parts[host].gone) for host in self.hosts)

    @property
    def is_over(self) -> bool:
        """Whether it is certain that no rank will act again. A host that is merely unreachable does not guarantee that."""
        return all(
            self.lost.get(host) or (host in self.parts and self.parts[host].over) for host in self.hosts
        )

    @property
    def is_ready(self) -> bool:
        """Whether a standby has finished building, or the surviving ranks have unwound."""
        return all(host in self.parts and self.parts[host].ready for host in self.hosts)

    def once(self, what: str) -> bool:
        """Return True only on the first call with ``what``."""
        is_new = what not in self.told
        self.told.add(what)
        return is_new

    def take_exits(self) -> list[pb.RankExit]:
        """Return the rank exits that no earlier call has returned."""
        exits = [one for part in self.parts.values() for one in part.exits if one.rank not in self.seen_exits]
        self.seen_exits.update(one.rank for one in exits)
        return exits


class Lives:
    """Tracks each group's current incarnation and standby, and ended incarnations until they are gone.

    Args:
        replica_ids: The names of the groups.
        fleet: The hosts that run them.
        log: The launcher's event log.
        report_exit: Called once for each incarnation that has definitely ended.
    """

    def __init__(
        self, replica_ids: Sequence[str], fleet: Fleet, log: EventLog, report_exit: Callable[[Process], None]
    ) -> None:
        self.present: dict[str, Life] = {}
        self.standbys: dict[str, Life] = {}
        self._index = {name: index for index, name in enumerate(replica_ids)}
        self._fleet, self._log, self._report_exit = fleet, log, report_exit
        self._all: dict[str, Life] = {}
        self._changed: dict[Life, None] = {}

    def adopt(self, spawn: Event) -> None:
        """Adopt the incarnation that an earlier launcher logged in the event ``spawn``."""
        life = Life(
            spawn.subject, spawn.text("incarnation"), spawn.texts("hosts"), number=spawn.integer("life")
        )
        life.told.add("spawn")
        self.present[life.replica_id] = self._all[life.incarnation] = life

    # --- orders ---------------------------------------------------------------------------------------------

    def start(self, replica_id: str, hosts: tuple[str, ...]) -> None:
        """Start a new incarnation that replaces the current one."""
        life = Life(replica_id, uuid.uuid4().hex, hosts)
        self._succeed(life)
        self._start(life)

    def start_standby(self, replica_id: str, hosts: tuple[str, ...]) -> None:
        """Start an incarnation that waits for ``promote``."""
        self.standbys[replica_id] = Life(replica_id, uuid.uuid4().hex, hosts, "standby")
        self._start(self.standbys[replica_id])

    def promote(self, replica_id: str) -> None:
        """Replace the current incarnation with the standby."""
        life = self.standbys.pop(replica_id)
        self._succeed(life)
        self._announce(life)
        self._send(life, pb.HostOrder(begin=pb.BeginLife(incarnation=life.incarnation, number=life.number)))

    def replace_rank(self, replica_id: str, rank: int) -> None:
        """Start a new incarnation that reuses the surviving processes, with a new process for ``rank``."""
        old = self.present[replica_id]
        life = Life(replica_id, uuid.uuid4().hex, old.hosts, "rank", old.number + 1, predecessor=old)
        self.present[replica_id] = life
        self._start(life, predecessor=old.incarnation, dead_rank=rank)

    def kill_standby(self, replica_id: str) -> None:
        """Kill the standby, and forget it."""
        self._discard(self.standbys.pop(replica_id))

    def signal(self, life: Life, name: str, rank: int | None = None) -> None:
        """Send the signal of this name to all ranks, or to one."""
        if rank is None and name in ("SIGKILL", "SIGTERM"):
            life.ending = name
        self._send(
            life, pb.HostOrder(signal=pb.SignalLife(incarnation=life.incarnation, signal=name, rank=rank))
        )

    def _succeed(self, life: Life) -> None:
        old, self.present[life.replica_id] = self.present.get(life.replica_id), life
        life.number = 1 if old is None else old.number + 1
        if old is not None:
            self._discard(old)

    def _start(self, life: Life, predecessor: str = "", dead_rank: int = 0) -> None:
        self._all[life.incarnation] = life
        life.start = pb.StartLife(
            incarnation=life.incarnation,
            replica_index=self._index[life.replica_id],
            master_host=self._fleet.address_of(life.hosts[0]),
            predecessor=predecessor,
            dead_rank=dead_rank,
        )
        self._start_on(life, 0)

    def _start_on(self, life: Life, host_rank: int) -> None:
        host, order = life.hosts[host_rank], pb.HostOrder(start=life.start)
        order.start.host_rank, order.start.slot = host_rank, self._fleet.slot_of(host)
        order.start.number = life.number
        self._fleet.send(host, order)
        if order.start.predecessor:
            self._fleet.send(host, pb.HostOrder(discard=order.start.predecessor))

    def _discard(self, life: Life) -> None:
        life.told.add("discarded")
        self._send(life, pb.HostOrder(discard=life.incarnation))
        self._changed[life] = None

    def _send(self, life: Life, order: pb.HostOrder) -> None:
        for host in life.hosts:
            self._fleet.send(host, order)

    # --- reports --------------------------------------------------------------------------------------------

    def update(self, host: str, state: pb.LifeState) -> None:
        """Apply a host's report of an incarnation's state."""
        life = self._all.get(state.incarnation)
        if life is None or host not in life.hosts:
            if not state.gone:
                self._fleet.send(host, pb.HostOrder(discard=state.incarnation))
            return
        life.parts[host], self._changed[life] = state, None
        if life.start is not None and host == life.hosts[0]:
            self._start_the_rest(life, state.master_port)
        self._announce(life)

    def arrived(self, host: str, incarnations: Collection[str], certain: bool) -> list[Life]:
        """Handle a reconnected host that has ``incarnations``. Resend orders that it missed, and return those it has lost."""
        lacking: list[Life] = []
        for life in self._on(host):
            if life.incarnation not in incarnations:
                if life.start is None or host == life.hosts[0]:
                    lacking.append(life)
            elif host in life.lost or "discarded" in life.told:
                self._fleet.send(host, pb.HostOrder(discard=life.incarnation))
            else:
                self._repeat(life, host)
        return [life for life in lacking if self._lose(life, host, certain)]

    def lose(self, host: str, certain: bool) -> None:
        """Mark ``host`` as lost for all its incarnations. ``certain`` means that their ranks there are known to be dead."""
        for life in self._on(host):
            self._lose(life, host, certain)

    def runs(self, host: str, replica_id: str) -> bool:
        """Return whether ``host`` runs part of the group's current incarnation. Also True for a name that has none."""
        life = self.present.get(replica_id)
        return life is None or (host in life.hosts and host not in life.lost)

    def take_changed(self) -> Iterator[Life]:
        """Yield the current incarnations and standbys that changed since the last call, and report those that have ended."""
        while self._changed:
            del self._changed[life := next(iter(self._changed))]
            if life in (self.present.get(life.replica_id), self.standbys.get(life.replica_id)):
                yield life
            self._settle(life)

    def _on(self, host: str) -> list[Life]:
        return [life for life in self._all.values() if host in life.hosts]

    def _lose(self, life: Life, host: str, certain: bool) -> bool:
        """Mark ``host`` as lost for ``life``. Returns True if it was not lost yet and ``life`` was still running there."""
        was_running = host not in life.lost and not (host in life.parts and life.parts[host].gone)
        life.lost[host] = certain or life.lost.get(host, False)
        life.failed |= was_running
        if life.start is not None and host == life.hosts[0]:
            self._never_start_the_rest(life)
        self._changed[life] = None
        return was_running

    def _start_the_rest(self, life: Life, master_port: int) -> None:
        assert life.start is not None
        if life.ending or "discarded" in life.told:
            self._never_start_the_rest(life)
            return
        life.start.master_port = master_port
        for host_rank in range(1, len(life.hosts)):
            self._start_on(life, host_rank)
        life.start = None

    def _never_start_the_rest(self, life: Life) -> None:
        life.start = None
        life.lost |= dict.fromkeys(life.hosts[1:], True)
        if life.predecessor is not None:
            self._discard(life.predecessor)
            life.predecessor = None

    def _repeat(self, life: Life, host: str) -> None:
        if life.number:
            self._fleet.send(
                host, pb.HostOrder(begin=pb.BeginLife(incarnation=life.incarnation, number=life.number))
            )
        if life.ending:
            self._fleet.send(
                host, pb.HostOrder(signal=pb.SignalLife(incarnation=life.incarnation, signal=life.ending))
            )

    def _announce(self, life: Life) -> None:
        if not life.parts:
            return
        if not life.number and life.once("started"):
            self._log.emit("standby", replica_id=life.replica_id, pids=life.pids, state="started")
        elif life.number and life.once("spawn"):
            forked = all(part.forked for part in life.parts.values())
            self._log.emit(
                "spawn",
                replica_id=life.replica_id,
                pids=life.pids,
                incarnation=life.incarnation,
                life=life.number,
                hosts=list(life.hosts),
                start=life.origin or ("zygote" if forked else "cold"),
            )

    def _settle(self, life: Life) -> None:
        """Report and forget ended incarnations. A predecessor is settled through its successor, which reports its ranks."""
        old = life.predecessor
        if old is not None and (life.is_ready or life.is_over or life.is_gone):
            life.predecessor = None
            self._all.pop(old.incarnation, None)
            if (life.is_ready or life.is_over) and old.once("over"):
                self._report_exit(Process(old.replica_id, old.incarnation))
        is_taken_over = getattr(self.present.get(life.replica_id), "predecessor", None) is life
        if life.is_over and life.number and not is_taken_over and life.once("over"):
            self._report_exit(Process(life.replica_id, life.incarnation))
        if life.is_gone and "discarded" in life.told:
            self._all.pop(life.incarnation, None)


def signal_name(status: int) -> str:
    """The name of the signal in a negative exit status; empty for any other."""
    try:
        return signal.Signals(-status).name if status < 0 else ""
    except ValueError:
        return f"signal {-status}"
