"""Tracks what each replica group is doing, from the event logs. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import Enum

from lighthouse.history.event import Event
from lighthouse.history.exits import is_end_of_data
from lighthouse.history.faults import injected_kind
from lighthouse.history.incarnation_health import IncarnationHealth
from lighthouse.history.nodes import WAITING_PHASES
from lighthouse.history.suspects import LINK_TESTS


class Activity(Enum):
    """The state of a replica group, as shown to users.

    If all groups are silent at once, the Lighthouse itself may be partitioned. It evicts none and shows them as
    ``SILENT``.
    """

    STARTING = "starting"
    JOINING = "joining"
    CATCHING_UP = "catching up"
    PROVING = "awaiting its proof"
    """The group has the state, but its gradients do not count yet. Appears only in ``ReplicaProgress.shown_state``."""
    TRAINING = "training"
    BUSY = "busy"
    FROZEN = "frozen"
    RESTARTING = "restarting"
    WAITING_FOR_HOST = "waiting for a host"
    SILENT = "silent"
    """The group sends no heartbeats, but has not been evicted. Appears only in a Lighthouse's report."""
    STUCK = "stuck"
    """The group's own ranks make no progress, but it has not been evicted. Appears only in a report."""
    SUSPECT = "suspect"
    """The group has failed a link test, and waits for the next one."""
    LOST = "lost"
    LEFT = "left"


CONNECTED = (Activity.JOINING, Activity.CATCHING_UP, Activity.TRAINING, Activity.BUSY, Activity.SUSPECT)
"""The states in which a group is connected to the Lighthouse."""


@dataclass(slots=True)
class ReplicaProgress:
    """The progress of one replica group."""

    replica_id: str
    state: Activity = Activity.STARTING
    step: int = 0
    loss: float | None = None
    quorum_id: int = 0
    lives: int = 0
    incarnation: str = ""
    """The incarnation that the launcher started last."""
    logged_incarnation: str = ""
    """The incarnation that last wrote to the log."""
    committed: bool = False
    """The current incarnation has committed a step."""
    furthest_step: int = 0
    """The highest applied step to which any of its incarnations has contributed."""
    done: bool | None = None
    """The script of the current incarnation finished (True), or was asked to leave (False)."""
    exiting: bool = False
    """Whether ``done`` was logged during an exception or at exit, so that only the exit status can confirm it."""
    status: int = 0
    """The exit status that a rank of the current incarnation has announced; the others only follow it."""
    exited: bool = False
    """A rank of the current incarnation has logged its exit, with or without an error."""
    failed: bool = False
    """A rank of the current incarnation has logged an exception or a non-zero exit status."""
    is_away: bool = False
    """It has left its quorum because it was busy, and has not adopted another."""
    removed: bool = False
    """The run has been scaled down, and no longer includes this group."""
    hosts: tuple[str, ...] = ()
    """Where the launcher has last started it, or has moved it since."""
    health: IncarnationHealth = field(default_factory=IncarnationHealth)
    """Of ``logged_incarnation``."""
    is_unproven: bool = False
    """With a constant batch, it has returned and has yet to pass its proof."""
    is_out_of_data: bool = False

    @property
    def shown_state(self) -> Activity:
        """The state for users. To the launcher an unproven group trains, because it holds the state and commits steps."""
        return Activity.PROVING if self.is_unproven and self.state is Activity.TRAINING else self.state


@dataclass(slots=True)
class RunProgress:
    """All replica groups, and the run as a whole."""

    replicas: dict[str, ReplicaProgress] = field(default_factory=dict[str, ReplicaProgress])
    step: int = 0
    skips: int = 0
    quorum_id: int = 0
    members: set[str] = field(default_factory=set[str])
    """The members of the newest quorum, except those evicted since."""
    stopped: bool = False
    """An operator has stopped the run, and no group has started since."""
    _adopted_id: int = 0
    _lost_hosts: set[str] = field(default_factory=set[str])
    _awaited_hosts: set[str] = field(default_factory=set[str])
    """Those that the scheduler has yet to deliver."""

    @property
    def all_exited(self) -> bool:
        """No group is left. One of the newest quorum must have logged that, since lost groups may only be cut off."""
        replicas = self.replicas.values()
        return any(
            replica.exited and replica.quorum_id >= self._adopted_id for replica in replicas
        ) and not any(replica.state in CONNECTED and not replica.exited for replica in replicas)

    @property
    def included(self) -> dict[str, ReplicaProgress]:
        """All groups, except those that have been removed from the run and have stopped training."""
        return {
            name: replica
            for name, replica in self.replicas.items()
            if not replica.removed or replica.state is Activity.TRAINING
        }

    @property
    def training(self) -> list[str]:
        """Groups that are in sync and commit steps."""
        return [r.replica_id for r in self.replicas.values() if r.committed and r.state is Activity.TRAINING]

    @property
    def out_of_sync(self) -> frozenset[str]:
        """Groups that are known to take no steps or to lack the newest state."""
        # A group is joining after a long save, too. The others may or may not have continued without it.
        in_touch = (Activity.JOINING, Activity.TRAINING, Activity.BUSY)
        return frozenset(
            name
            for name, replica in self.replicas.items()
            if replica.state not in in_touch
            or replica.health.is_stuck
            or (self.members and name not in self.members)
        )

    def apply(self, event: Event) -> None:
        """Process one event."""
        if event.kind in LINK_TESTS:
            self._tested(event)
        elif event.replica_id == "launcher":
            self._apply_launcher(event)
            self._follow_hosts(event)
        elif event.kind in ("quorum", "formed") and event.integer("quorum_id") > self.quorum_id:
            self.quorum_id = event.integer("quorum_id")
            self.members = {name.partition("/")[0] for name in event.texts("members")}
        elif event.kind == "lost":
            self._lost(event)
        self._update_health(event)
        replica = self.replicas.get(event.replica_id)
        if replica is None:
            return
        match event.kind:
            case "start":
                if event.group_rank == 0:
                    replica.logged_incarnation = event.text("incarnation")
                    replica.state = Activity.JOINING
                    replica.exited = replica.failed = self.stopped = False
                    replica.is_unproven = replica.is_out_of_data = False
                    # Otherwise the launcher's "spawn" has reset these.
                    if not replica.lives or replica.logged_incarnation not in ("", replica.incarnation):
                        replica.done = None
                        replica.status = 0
            case "ordered":
                self.stopped |= event.text("order") == "stop"
            case "quorum":
                self._adopt(event)
                replica.is_away = False
                replica.quorum_id = event.integer("quorum_id")
                if event.fields.get("in_sync"):
                    replica.state = Activity.BUSY if replica.health.is_busy else Activity.TRAINING
            case "catching_up":
                replica.state = Activity.CATCHING_UP
            case "in_sync":
                replica.state = Activity.TRAINING
                replica.is_unproven = bool(event.fields.get("unproven"))
            case "commit":
                self._commit(replica, event)
            case "loss":
                replica.loss = event.number("value")
            case "busy" if replica.state in (Activity.TRAINING, Activity.BUSY):
                replica.state = Activity.BUSY if event.text("activity") else self._state_after_busy(replica)
            case "away":
                replica.is_away = True
            case "end":
                replica.step, replica.done = event.integer("step"), bool(event.fields.get("done"))
                self.step = max(self.step, replica.step)
                replica.exited = True
                replica.exiting = bool(event.fields.get("exiting", True))
            case "fatal" | "crashed":
                if event.kind == "fatal" or not replica.lives:
                    replica.status = replica.status or event.integer("status")
                replica.exited = replica.failed = True
                replica.is_out_of_data |= is_end_of_data(event)
                if replica.state in (*CONNECTED, Activity.LEFT):
                    replica.state = Activity.LEFT if replica.is_out_of_data else Activity.LOST
            case "left" if not replica.failed:
                replica.state = Activity.LEFT
                replica.exited = True
            case _:
                pass

    def _state_after_busy(self, replica: ReplicaProgress) -> Activity:
        is_member = replica.replica_id in self.members and not replica.is_away
        return Activity.TRAINING if is_member else Activity.JOINING

    def _update_health(self, event: Event) -> None:
        if (replica := self.replicas.get(event.replica_id)) is not None:
            if event.kind == "start" and event.group_rank == 0:
                replica.health = IncarnationHealth()
            replica.health.of_group(event)
        elif event.replica_id == "lighthouse":
            replica = self.replicas.get(event.subject)
            if replica is not None and event.text("incarnation") == replica.logged_incarnation:
                replica.health.of_lighthouse(event)

    def _adopt(self, quorum: Event) -> None:
        """A group that trained and is missing from a new quorum is down, whether or not the Lighthouse's log is at hand."""
        if quorum.integer("quorum_id") > self._adopted_id:
            self._adopted_id, members = quorum.integer("quorum_id"), set(quorum.texts("members"))
            for name, replica in self.replicas.items():
                if (
                    members
                    and name not in members
                    and replica.state in (Activity.TRAINING, Activity.CATCHING_UP)
                ):
                    replica.state = Activity.LOST

    def _lost(self, event: Event) -> None:
        """Mark a group as lost or left, unless the launcher has already reported a more specific state."""
        self.members.discard(event.subject)
        replica = self.replicas.get(event.subject)
        if replica is None or event.text("incarnation") != replica.logged_incarnation:
            return
        if event.fields.get("left") and not replica.failed and replica.state in (*CONNECTED, Activity.LOST):
            replica.state = Activity.LEFT
            replica.exited = True
        elif replica.state in CONNECTED:
            replica.state = Activity.LOST

    def _tested(self, event: Event) -> None:
        """Take a link test's result, unless the launcher has already reported a more specific state."""
        replica = self.replicas.get(event.subject)
        if replica is None or event.text("incarnation") != replica.logged_incarnation:
            return
        if event.kind == "cleared":
            if replica.state is Activity.SUSPECT:
                replica.state = Activity.JOINING
        elif replica.state in (*CONNECTED, Activity.LOST) and not replica.exited:
            replica.state = Activity.SUSPECT

    def _commit(self, replica: ReplicaProgress, event: Event) -> None:
        replica.committed = replica.incarnation in ("", replica.logged_incarnation)
        replica.exited = replica.failed = False  # A replaced process may have logged its exit here.
        replica.step = event.integer("step")
        replica.is_unproven = bool(event.fields.get("unproven"))
        replica.quorum_id = event.integer("quorum_id")
        replica.loss = replica.loss if (loss := loss_of(event)) is None else loss
        if event.did_its_part:
            replica.state = Activity.TRAINING
            if not event.fields.get("skipped"):
                replica.furthest_step = max(replica.furthest_step, replica.step)
        self.skips += bool(event.fields.get("skipped")) and replica.step > self.step
        self.step = max(self.step, replica.step)

    def _apply_launcher(self, event: Event) -> None:
        if event.kind == "scale":
            wanted = set(event.texts("groups"))
            for name, known in self.replicas.items():
                known.removed = name not in wanted
        replica = self.replicas.get(event.subject)
        if replica is None:
            return
        if event.kind == "spawn":
            replica.lives += 1
            replica.incarnation = event.text("incarnation")
            replica.committed = False
            # This event follows the host's report of the process, and a forked rank's own events can overtake it.
            has_started = replica.incarnation and replica.incarnation == replica.logged_incarnation
            if not (has_started and event.text("start") == "zygote"):
                replica.state = Activity.STARTING
                replica.done = None
                replica.status = 0
        elif is_end_of_data(event):
            replica.state = Activity.LEFT
            replica.is_out_of_data = True
        elif (event.kind == "exit" and event.fields.get("first")) or event.kind in ("host", "killing"):
            replica.state = Activity.RESTARTING
        elif (injected := injected_kind(event)) and injected.effect == "freezes":
            replica.state = Activity.FROZEN
        elif event.text("action") == "resume":
            replica.state = Activity.JOINING

    def _follow_hosts(self, event: Event) -> None:
        """Tell the groups that can start from those that lack a host."""
        replica = self.replicas.get(event.subject)
        match event.kind:
            case "run" if isinstance(placed := event.fields.get("placed"), dict):
                for name in self.replicas.keys() & placed.keys():
                    self.replicas[name].hosts = replace(event, fields=placed).texts(name)
            case "spawn" if replica is not None:
                replica.hosts = event.texts("hosts")
            case "moved" if replica is not None:
                kept = [host for host in replica.hosts if host != event.text("left")]
                replica.hosts = (*kept, event.text("host"))
            case "host" if event.text("state") == "lost":
                self._lost_hosts.add(event.text("host"))
            case "host" if event.text("state") == "up":
                self._lost_hosts.discard(event.text("host"))
                self._awaited_hosts.discard(event.text("host"))
            case "scheduler" if event.text("phase") in WAITING_PHASES:
                self._awaited_hosts.update(event.texts("hosts"))
            case "scheduler":
                self._awaited_hosts.difference_update(event.texts("hosts"))
            case "exit" | "killing" | "scale":
                pass
            case _:
                return
        for one in self.replicas.values() if replica is None else [replica]:
            self._judge_hosts(one)

    def _judge_hosts(self, replica: ReplicaProgress) -> None:
        if replica.hosts:
            with_hosts = Activity.RESTARTING
            lacks_host = any(
                host in self._lost_hosts or host in self._awaited_hosts for host in replica.hosts
            )
        else:  # The events do not say which hosts a group will get.
            with_hosts = Activity.STARTING
            lacks_host = bool(self._awaited_hosts)
        if replica.state in (with_hosts, Activity.WAITING_FOR_HOST):
            replica.state = Activity.WAITING_FOR_HOST if lacks_host else with_hosts


def head_count(states: Iterable[str]) -> str:
    """Return "2 of 3 groups training", given the state of each group. While all save or validate, it counts those."""
    counts = Counter(states)
    is_pause = counts[Activity.BUSY.value] and not counts[Activity.TRAINING.value]
    state = Activity.BUSY.value if is_pause else Activity.TRAINING.value
    return f"{counts[state]} of {counts.total()} groups {state}"


def loss_of(event: Event) -> float | None:
    """Return the job's mean loss in a committed step, if it is known."""
    loss = event.fields.get("loss")
    return float(loss) if isinstance(loss, int | float) else None
