"""Tracks the incarnations of all groups. Turns policy effects into host orders, and host reports into policy events."""

from __future__ import annotations

import signal
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field

from lighthouse.common.events import EventLog
from lighthouse.common.messages import Process
from lighthouse.history.event import Event
from lighthouse.history.exits import out_of_memory
from torchft_plus.core.launch.cluster.exit_cause import cause_of
from torchft_plus.core.launch.cluster.fleet import Fleet
from torchft_plus.core.launch.policy.snapshot import Snapshot, restore_fields, save_fields
from torchft_plus.core.process.launch_id import new_incarnation
from torchft_plus.pb import host_pb2 as pb


@dataclass(slots=True, eq=False)
class Incarnation:
    """One incarnation of a group, on all its hosts.

    The names of its numbers, booleans and strings are keys of ``launcher.json`` (see ``save_fields``).
    """

    replica_id: str
    id: str
    hosts: tuple[str, ...]
    origin: str = ""
    """How it started: "standby", "successor", "rank" (one rank was replaced), or empty if its hosts report that."""
    number: int = 0
    """Its ordinal among the group's incarnations, starting at 1. It is 0 for a standby or a successor, until that is promoted."""
    parts: dict[str, pb.IncarnationState] = field(default_factory=dict[str, pb.IncarnationState])
    """The newest report of each host that has made one."""
    lost: dict[str, bool] = field(default_factory=dict[str, bool])
    """Maps each host that will send no more reports about it to whether its ranks there are known to be dead."""
    start: pb.StartIncarnation | None = None
    """The start order for the remaining hosts, held until the first host has chosen a port."""
    ending: str = ""
    """The last terminating signal, kept to resend to a host that missed it."""
    predecessor: Incarnation | None = None
    """The previous incarnation, until its surviving ranks have unwound."""
    seen_exits: set[int] = field(default_factory=set[int])
    """The ranks whose exit ``take_exits`` has returned."""
    handled: set[str] = field(default_factory=set[str])
    """The one-time transitions that have been handled; see ``once``."""
    errors: list[Event] = field(default_factory=list[Event])
    """The ``fatal`` and ``crashed`` events of its ranks since its last commit."""
    injected: bool = False
    """A fault was injected into it, so its failure counts against no budget."""
    made_to_leave: bool = False
    """An operator or an injected fault made it exit, so status 0 does not mean that the work is done."""
    stop_requested: bool = False
    """True if the incarnation was asked to exit, by ``Incarnations.terminate``."""
    failed: bool = False
    """A rank failed, or a host was lost."""
    had_successor: bool = False
    """It may leave for that successor without a word in the event log."""
    doomed: bool = False
    """An injected fault will terminate all its ranks."""
    version: int = 0
    """The version of the program that it runs, or 0 without ``launch.copy_code``."""
    proven: bool = False
    """It has taken part in a step after all checks of its code and state."""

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
        is_new = what not in self.handled
        self.handled.add(what)
        return is_new

    def take_exits(self) -> list[pb.RankExit]:
        """Return the rank exits that no earlier call has returned."""
        exits = [
            exit_ for part in self.parts.values() for exit_ in part.exits if exit_.rank not in self.seen_exits
        ]
        self.seen_exits.update(exit_.rank for exit_ in exits)
        return exits

    def take_failure(self) -> str:
        """Return why a standby or a successor can no longer take over, or an empty string. Any exit of a rank is a reason."""
        if exits := self.take_exits():
            first = exits[0]
            if first.out_of_memory:
                host = next(host for host, part in self.parts.items() if first in part.exits)
                return out_of_memory(host, first.memory_limit_bytes)
            return describe_exit(first.status, cause_of(first.rank, first.status, (), first.last_lines))
        return "its host was lost" if self.lost else ""


class Incarnations:
    """Tracks each group's current incarnation and standby, and ended incarnations until they are gone.

    Args:
        replica_ids: The names of the groups.
        fleet: The hosts that run them.
        log: The launcher's event log.
        report_exit: Called once for each incarnation that has definitely ended.
        version_for: Returns the version of a group's new incarnation, and whether it is a canary. Its second argument
            says whether the incarnation runs beside the current one.
        run_id: Passed to the ranks. See ``core/launch/run_id.py``.
        launch_id: The end of each incarnation's id, unless adopted ones have another. By default it is random.
    """

    def __init__(
        self,
        replica_ids: Sequence[str],
        fleet: Fleet,
        log: EventLog,
        report_exit: Callable[[Process], None],
        version_for: Callable[[str, bool], tuple[int, bool]],
        run_id: str = "",
        launch_id: str | None = None,
    ) -> None:
        self._launch_id = launch_id
        self.current: dict[str, Incarnation] = {}
        self.standbys: dict[str, Incarnation] = {}
        self.successors: dict[str, Incarnation] = {}
        self.predecessors: dict[str, Incarnation] = {}
        """The incarnations that a successor has replaced, until they have exited."""
        self._index = {name: index for index, name in enumerate(replica_ids)}
        self._fleet = fleet
        self._log = log
        self._report_exit = report_exit
        self._version_for = version_for
        self._run_id = run_id
        self._all: dict[str, Incarnation] = {}
        """By id, the incarnations whose reports count. A host that reports any other is told to discard it."""
        self._changed: dict[Incarnation, None] = {}
        """Those that ``take_changed`` has yet to look at, as an ordered set."""

    def adopt(self, spawn: Event) -> None:
        """Adopt the incarnation that an earlier launcher logged in the event ``spawn``."""
        incarnation = Incarnation(
            spawn.subject, spawn.text("incarnation"), spawn.texts("hosts"), number=spawn.integer("life")
        )
        incarnation.handled.add("spawn")
        incarnation.version = spawn.integer("version")
        self.current[incarnation.replica_id] = incarnation
        self._all[incarnation.id] = incarnation

    def save(self) -> Snapshot:
        """Return what is known about each group's current incarnation, beyond what its hosts can report again."""
        return {name: self._save_group(name) for name in self.current}

    def _save_group(self, replica_id: str) -> Snapshot:
        incarnation = self.current[replica_id]
        successor = self.successors.get(replica_id)
        return save_fields(incarnation, 0) | {
            "hosts": incarnation.hosts,
            "lost": dict(incarnation.lost),
            "seen_exits": sorted(incarnation.seen_exits),
            "announced": "spawn" in incarnation.handled,
            "successor": None if successor is None else [successor.id, successor.hosts],
            "successor_version": 0 if successor is None else successor.version,
        }

    def restore(self, saved: Snapshot) -> None:
        """Adopt the incarnations that an earlier launcher saved."""
        for name, fields in saved.items():
            incarnation = Incarnation(name, fields["id"], tuple(fields["hosts"]), lost=fields["lost"])
            restore_fields(incarnation, fields, 0)
            incarnation.seen_exits.update(fields["seen_exits"])
            if fields["announced"]:
                incarnation.handled.add("spawn")
            if not incarnation.hosts:  # It is the placeholder that ``forget`` leaves.
                incarnation.handled.update(("gone", "over"))
            self.current[name] = incarnation
            self._all[incarnation.id] = incarnation
            if fields.get("successor"):
                successor_id, hosts = fields["successor"]
                successor = Incarnation(name, successor_id, tuple(hosts), "successor")
                successor.version = fields.get("successor_version", 0)
                self.successors[name] = successor
                self._all[successor.id] = successor

    # --- orders ---------------------------------------------------------------------------------------------

    def start(self, replica_id: str, hosts: tuple[str, ...], fault_step: int = 0) -> None:
        """Start a new incarnation that replaces the current one. Its program has last failed after ``fault_step``."""
        incarnation = Incarnation(replica_id, self._new_id(), hosts)
        self._make_current(incarnation)
        self._start(incarnation, fault_step=fault_step)

    def start_standby(self, replica_id: str, hosts: tuple[str, ...]) -> None:
        """Start an incarnation that waits for ``promote``."""
        self.standbys[replica_id] = Incarnation(replica_id, self._new_id(), hosts, "standby")
        self._start(self.standbys[replica_id])

    def promote(self, replica_id: str) -> None:
        """Replace the current incarnation with the standby."""
        incarnation = self.standbys.pop(replica_id)
        self._make_current(incarnation)
        self._announce(incarnation)
        self._send(incarnation, _order_to_begin(incarnation))

    def start_successor(self, replica_id: str, hosts: tuple[str, ...]) -> None:
        """Start an incarnation that joins the quorum beside the current one, and then replaces it."""
        self.current[replica_id].had_successor = True
        self.successors[replica_id] = Incarnation(replica_id, self._new_id(), hosts, "successor")
        self._start(self.successors[replica_id])

    def promote_successor(self, replica_id: str) -> None:
        """Make the successor the current incarnation. The previous one exits by itself, or by ``kill_predecessor``."""
        new = self.successors.pop(replica_id)
        old = self.current[replica_id]
        self.current[replica_id] = new
        self.predecessors[replica_id] = old
        new.number = old.number + 1
        self._changed[new] = None
        self._announce(new)
        self._send(new, _order_to_begin(new))

    def kill_successor(self, replica_id: str) -> None:
        """Kill the successor, and forget it."""
        self._discard(self.successors.pop(replica_id))

    def kill_predecessor(self, replica_id: str) -> None:
        """Kill what is left of the predecessor, and forget it."""
        self._discard(self.predecessors.pop(replica_id))

    def replace_rank(self, replica_id: str, rank: int) -> None:
        """Start a new incarnation that reuses the surviving processes, with a new process for ``rank``."""
        old = self.current[replica_id]
        incarnation = Incarnation(
            replica_id, self._new_id(), old.hosts, "rank", old.number + 1, predecessor=old
        )
        self.current[replica_id] = incarnation
        self._start(incarnation, predecessor=old.id, dead_rank=rank)

    def forget(self, replica_id: str) -> None:
        """Detach a group that has left the run from its hosts. Only the number of its incarnations is kept."""
        if (old := self.current.get(replica_id)) is not None:
            self._discard(old)
            self.current[replica_id] = Incarnation(replica_id, old.id + "-gone", (), number=old.number)
            self.current[replica_id].handled.update(("spawn", "gone", "over"))

    def kill_standby(self, replica_id: str) -> None:
        """Kill the standby, and forget it."""
        self._discard(self.standbys.pop(replica_id))

    def terminate(self, replica_id: str) -> None:
        """Ask the ranks of the current incarnation to exit."""
        incarnation = self.current[replica_id]
        incarnation.stop_requested = True
        self.signal(incarnation, "SIGTERM")
        self.signal(incarnation, "SIGCONT")  # A stopped process cannot exit.

    def signal(self, incarnation: Incarnation, name: str, rank: int | None = None) -> None:
        """Send the signal of this name to all ranks, or to one."""
        if rank is None and name in ("SIGKILL", "SIGTERM"):
            incarnation.ending = name
        self._send(
            incarnation,
            pb.HostOrder(signal=pb.SignalIncarnation(incarnation=incarnation.id, signal=name, rank=rank)),
        )

    def _new_id(self) -> str:
        return new_incarnation(next((known.id for known in self.current.values()), self._launch_id))

    def _make_current(self, incarnation: Incarnation) -> None:
        """Give it the next number, and discard the group's previous incarnation."""
        old = self.current.get(incarnation.replica_id)
        self.current[incarnation.replica_id] = incarnation
        incarnation.number = 1 if old is None else old.number + 1
        if old is not None:
            self._discard(old)

    def _start(
        self, incarnation: Incarnation, predecessor: str = "", dead_rank: int = 0, fault_step: int = 0
    ) -> None:
        """Send the start order to the first host. The others get it once that has reported the port of the store."""
        self._all[incarnation.id] = incarnation
        overlaps = incarnation.origin in ("standby", "successor")
        incarnation.version, is_canary = self._version_for(incarnation.replica_id, overlaps)
        if incarnation.predecessor is not None:  # Its surviving ranks keep their code.
            incarnation.version = incarnation.predecessor.version
        incarnation.start = pb.StartIncarnation(
            version=incarnation.version,
            canary=is_canary,
            incarnation=incarnation.id,
            replica_index=self._index[incarnation.replica_id],
            master_host=self._fleet.address_of(incarnation.hosts[0]),
            predecessor=predecessor,
            dead_rank=dead_rank,
            fault_step=fault_step,
            run_id=self._run_id,
        )
        if incarnation.origin == "successor":
            incarnation.start.replaces = self.current[incarnation.replica_id].id
        self._start_on(incarnation, 0)

    def _start_on(self, incarnation: Incarnation, host_rank: int) -> None:
        host = incarnation.hosts[host_rank]
        order = pb.HostOrder(start=incarnation.start)
        order.start.host_rank = host_rank
        order.start.slot = self._fleet.slot_of(host)
        order.start.number = incarnation.number
        self._fleet.send(host, order)
        if order.start.predecessor:
            self._fleet.send(host, pb.HostOrder(discard=order.start.predecessor))

    def _discard(self, incarnation: Incarnation) -> None:
        incarnation.handled.add("discarded")
        self._send(incarnation, pb.HostOrder(discard=incarnation.id))
        self._changed[incarnation] = None

    def _send(self, incarnation: Incarnation, order: pb.HostOrder) -> None:
        for host in incarnation.hosts:
            self._fleet.send(host, order)

    # --- reports --------------------------------------------------------------------------------------------

    def update(self, host: str, state: pb.IncarnationState) -> None:
        """Apply a host's report of an incarnation's state."""
        incarnation = self._all.get(state.incarnation)
        if incarnation is None or host not in incarnation.hosts:
            if not state.gone:
                self._fleet.send(host, pb.HostOrder(discard=state.incarnation))
            return
        incarnation.parts[host] = state
        self._changed[incarnation] = None
        if incarnation.start is not None and host == incarnation.hosts[0]:
            self._start_the_rest(incarnation, state.master_port)
        self._announce(incarnation)

    def repeat_starts(self, host: str) -> set[str]:
        """Resend the unanswered starts whose first host this is, and return their ids. An agent ignores those it has."""
        unanswered = [
            incarnation
            for incarnation in self._on(host)
            if incarnation.start is not None
            and host == incarnation.hosts[0]
            and incarnation.predecessor is None
            and not (incarnation.ending or "discarded" in incarnation.handled)
        ]
        for incarnation in unanswered:
            self._start_on(incarnation, 0)
        return {incarnation.id for incarnation in unanswered}

    def arrived(self, host: str, ids: Collection[str], certain: bool) -> list[Incarnation]:
        """Handle a reconnected host that runs the incarnations ``ids``. Resend missed orders, and return those it lost."""
        lacking: list[Incarnation] = []
        for incarnation in self._on(host):
            if incarnation.id not in ids:
                if incarnation.start is None or host == incarnation.hosts[0]:
                    lacking.append(incarnation)
            elif host in incarnation.lost or "discarded" in incarnation.handled:
                self._fleet.send(host, pb.HostOrder(discard=incarnation.id))
            else:
                self._repeat(incarnation, host)
        return [incarnation for incarnation in lacking if self._lose(incarnation, host, certain)]

    def lose(self, host: str, certain: bool) -> None:
        """Mark ``host`` as lost for all its incarnations. ``certain`` means that their ranks there are known to be dead."""
        for incarnation in self._on(host):
            self._lose(incarnation, host, certain)

    def runs(self, host: str, replica_id: str) -> bool:
        """Return whether ``host`` runs part of the group's current incarnation. Also True for a name that has none."""
        incarnation = self.current.get(replica_id)
        successor = self.successors.get(replica_id)
        if successor is not None and host in successor.hosts:
            return True
        return incarnation is None or (host in incarnation.hosts and host not in incarnation.lost)

    def may_run(self, incarnation_id: str) -> bool:
        """Return whether a host that is not lost runs this incarnation, or is about to."""
        return incarnation_id in self._all and not self._all[incarnation_id].is_gone

    def take_changed(self) -> Iterator[Incarnation]:
        """Yield the current incarnations and standbys that changed since the last call, and report those that have ended."""
        while self._changed:
            # The caller's decisions may add further incarnations, so the set cannot be iterated.
            incarnation = next(iter(self._changed))
            del self._changed[incarnation]
            if incarnation in (
                self.current.get(incarnation.replica_id),
                self.standbys.get(incarnation.replica_id),
            ):
                yield incarnation
            self._settle(incarnation)

    def _on(self, host: str) -> list[Incarnation]:
        return [incarnation for incarnation in self._all.values() if host in incarnation.hosts]

    def _lose(self, incarnation: Incarnation, host: str, certain: bool) -> bool:
        """Mark ``host`` as lost for the incarnation. Returns whether it was running there until now."""
        had_ended = host in incarnation.parts and incarnation.parts[host].gone
        was_running = host not in incarnation.lost and not had_ended
        incarnation.lost[host] = certain or incarnation.lost.get(host, False)
        if was_running:
            incarnation.failed = True
        if incarnation.start is not None and host == incarnation.hosts[0]:
            self._never_start_the_rest(incarnation)
        self._changed[incarnation] = None
        return was_running

    def _start_the_rest(self, incarnation: Incarnation, master_port: int) -> None:
        assert incarnation.start is not None
        if incarnation.ending or "discarded" in incarnation.handled:
            self._never_start_the_rest(incarnation)
            return
        incarnation.start.master_port = master_port
        for host_rank in range(1, len(incarnation.hosts)):
            self._start_on(incarnation, host_rank)
        incarnation.start = None

    def _never_start_the_rest(self, incarnation: Incarnation) -> None:
        """Count the hosts after the first as lost for certain, because they have never got the start order."""
        incarnation.start = None
        incarnation.lost |= dict.fromkeys(incarnation.hosts[1:], True)
        if incarnation.predecessor is not None:
            self._discard(incarnation.predecessor)
            incarnation.predecessor = None

    def _repeat(self, incarnation: Incarnation, host: str) -> None:
        """Resend the orders that a host may have missed while it was disconnected."""
        if incarnation.number:
            self._fleet.send(host, _order_to_begin(incarnation))
        if incarnation.ending:
            ending = pb.SignalIncarnation(incarnation=incarnation.id, signal=incarnation.ending)
            self._fleet.send(host, pb.HostOrder(signal=ending))

    def _announce(self, incarnation: Incarnation) -> None:
        """Log the start of a standby, and that of a current incarnation, once a host has reported it."""
        if not incarnation.parts:
            return
        if not incarnation.number and incarnation.origin != "successor" and incarnation.once("started"):
            self._log.emit(
                "standby", replica_id=incarnation.replica_id, pids=incarnation.pids, state="started"
            )
        elif incarnation.number and incarnation.once("spawn"):
            forked = all(part.forked for part in incarnation.parts.values())
            self._log.emit(
                "spawn",
                replica_id=incarnation.replica_id,
                pids=incarnation.pids,
                incarnation=incarnation.id,
                life=incarnation.number,
                hosts=list(incarnation.hosts),
                start=incarnation.origin or ("zygote" if forked else "cold"),
                **({"version": incarnation.version} if incarnation.version else {}),
            )

    def _settle(self, incarnation: Incarnation) -> None:
        """Report and forget ended incarnations. One whose ranks were taken over is settled through their new owner."""
        old = incarnation.predecessor
        if old is not None and (incarnation.is_ready or incarnation.is_over or incarnation.is_gone):
            incarnation.predecessor = None
            self._all.pop(old.id, None)
            if (incarnation.is_ready or incarnation.is_over) and old.once("over"):
                self._report_exit(Process(old.replica_id, old.id))
        current = self.current.get(incarnation.replica_id)
        is_taken_over = current is not None and current.predecessor is incarnation
        if incarnation.is_over and incarnation.number and not is_taken_over and incarnation.once("over"):
            self._report_exit(Process(incarnation.replica_id, incarnation.id))
        if incarnation.is_gone and "discarded" in incarnation.handled:
            self._all.pop(incarnation.id, None)


def _order_to_begin(incarnation: Incarnation) -> pb.HostOrder:
    return pb.HostOrder(begin=pb.BeginIncarnation(incarnation=incarnation.id, number=incarnation.number))


def describe_exit(status: int, cause: str = "") -> str:
    """Return the name of the signal that ended a process, or else ``cause``, or else its exit status."""
    return signal_name(status) or cause or f"exit status {status}"


def signal_name(status: int) -> str:
    """Return the name of the signal in a negative exit status; empty for any other."""
    try:
        return signal.Signals(-status).name if status < 0 else ""
    except ValueError:
        return f"signal {-status}"
