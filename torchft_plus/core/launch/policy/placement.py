"""The host level of the restart policy: assigns hosts to groups, and replaces them with spares. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from torchft_plus.core.launch.policy.budgets import Budget, Host, HostState, SpareHosts, labels_of
from torchft_plus.core.launch.policy.groups import ENDED, Phase, SupervisedGroup
from torchft_plus.core.launch.policy.host_status import HostAvailability
from torchft_plus.core.launch.policy.incarnation import Departure
from torchft_plus.core.launch.policy.interface import (
    Emit,
    HostObserved,
    Limits,
    PolicyEffect,
    Recheck,
    ReplaceHost,
    Say,
)
from torchft_plus.core.launch.policy.snapshot import Snapshot, restore_fields, save_fields


@dataclass(frozen=True, slots=True)
class HostDemand:
    """The hosts that no group has, and how many of them the run needs."""

    awaited: int = 0
    """The number of spares that groups are waiting for."""
    wanted: int = 0
    """That number plus ``launch.spare_hosts``."""
    usable: tuple[str, ...] = ()
    """The spares that are free, or will be once they have left the queue and their agents have connected."""
    unusable: tuple[str, ...] = ()
    """The spares that are lost or excluded, but may become usable again."""
    useless: tuple[str, ...] = ()
    """The hosts of abandoned groups, and those that were drained or compute wrong results."""
    stranded_on: str = ""
    """A hopeless host without which too few groups can train, unless the run gets further hosts."""

    @property
    def missing(self) -> int:
        """The number of hosts to add."""
        return max(0, self.awaited - len(self.usable), self.wanted - len(self.usable) - len(self.unusable))


class Placement:
    """Assigns hosts to groups.

    Args:
        replica_ids: the groups.
        hosts: the hosts of each group in turn, and then the spares.
        limits: the run file's restart settings.
        running: the hosts of each group that is already running.
        idle: the groups that are not part of the run at first.
    """

    def __init__(
        self,
        replica_ids: Sequence[str],
        hosts: Sequence[str],
        limits: Limits,
        running: Mapping[str, Sequence[str]],
        idle: Collection[str] = (),
    ) -> None:
        options = self._options = limits.restarts
        self._size = limits.hosts_per_replica
        self._offer = limits.offer
        self.window_ms = math.ceil(1000 * options.failure_window_s)
        self.hosts = {name: self._new_host(name) for name in hosts}
        self._nowhere = self._new_host("")
        """The suspect of a group without hosts."""
        taken = {name for names in running.values() for name in names}
        free = [host for host in self.hosts.values() if host.name not in taken]
        self.groups: dict[str, SupervisedGroup] = {}
        for name in replica_ids:
            own = [self.hosts[host] for host in running.get(name, ())]
            if not own and name not in idle and len(free) >= self._size:
                own = [free.pop(0) for _ in range(self._size)]
            budget = Budget(options.max_group_failures, self.window_ms)
            self.groups[name] = SupervisedGroup(name, own, budget, own[0] if own else self._nowhere)
            if name in idle:
                self.groups[name].phase = Phase.IDLE
                self.groups[name].until_ms = None
        self._spares = SpareHosts(free, self.window_ms)

    def save(self, offset_ms: int) -> Snapshot:
        """Return the state of all hosts. One that is neither a group's nor a spare has been retired."""
        hosts = {
            name: save_fields(host, offset_ms) | {"lost": host.state is HostState.LOST}
            for name, host in self.hosts.items()
        }
        groups = {name: [group.suspect.name, *group.host_names] for name, group in self.groups.items()}
        successors = {
            name: [host.name for host in group.successor_hosts] for name, group in self.groups.items()
        }
        return {"hosts": hosts, "groups": groups, "spares": self._spares.names, "successors": successors}

    def restore(self, saved: Snapshot, offset_ms: int) -> None:
        """Restore the state that ``save`` returned. Hosts that were added since become spares."""
        spares = [name for name in saved["spares"] if name in self.hosts]
        spares += [name for name in self.hosts if name not in saved["hosts"]]
        for name in saved["hosts"].keys() & self.hosts.keys():
            restore_fields(self.hosts[name], saved["hosts"][name], offset_ms)
            self.hosts[name].state = HostState.LOST if saved["hosts"][name]["lost"] else HostState.EXPECTED
        for name, group in self.groups.items():
            suspect, *own = saved["groups"][name]
            next_hosts = saved.get("successors", {}).get(name, ())
            for host in (*own, *next_hosts):
                if host not in self.hosts:  # The backend no longer has it.
                    self.hosts[host] = self._new_host(host)
                    self.hosts[host].state = HostState.LOST
            group.suspect = self.hosts.get(suspect, self._nowhere)
            group.hosts = [self.hosts[host] for host in own]
            group.successor_hosts = [self.hosts[host] for host in next_hosts]
        self._spares = SpareHosts([self.hosts[name] for name in spares], self.window_ms)

    def add(self, name: str) -> None:
        """Add a host as a spare."""
        if name not in self.hosts:
            self.hosts[name] = self._new_host(name)
            self._spares.add(self.hosts[name], 0)

    def remove(self, name: str) -> None:
        """Forget a spare or a useless host."""
        host = self.hosts.pop(name)
        if host in self._spares:
            self._spares.remove(host)
        elif (group := self.group_on(host)) is not None:  # The group has ended, and now needs new hosts.
            group.hosts = []
            group.suspect = self._nowhere

    def observe(self, event: HostObserved, now_ms: int) -> None:
        """Record the scheduler's word. A host that is now another machine is not blamed for the last one's faults."""
        host = self.hosts[event.host]
        host.availability = event.availability
        has_moved = bool(host.node and event.node) and event.node != host.node
        host.node = event.node or host.node
        if not has_moved:
            return
        host.budget = Budget(self._options.max_host_failures, self.window_ms)
        host.failed_audits = 0
        host.exclusions = 0
        host.free_from_ms = min(host.free_from_ms, now_ms)
        if host not in self._spares and host not in self._held_by(self.groups.values()):
            self._spares.add(host, now_ms)

    def distrust(self, name: str, faults: int) -> None:
        """Record that a host was at fault in earlier launches, so that it is the last spare to be used."""
        host = self.hosts[name]
        host.exclusions = max(host.exclusions, faults)

    def prefer_trusted(self, group: SupervisedGroup, now_ms: int) -> list[PolicyEffect]:
        """Before a group's first start, exchange its distrusted hosts for better spares that need not be waited for long."""
        effects: list[PolicyEffect] = []
        for place, old in enumerate(() if group.has_started else group.hosts):
            if not old.exclusions:
                continue
            better = [
                spare
                for spare in self._usable(now_ms)
                if spare.exclusions < old.exclusions and spare.availability is not HostAvailability.QUEUED
            ]
            if not better:
                continue
            new = min(better, key=lambda spare: (spare.exclusions, spare.state is not HostState.UP))
            self._spares.remove(new)
            self._spares.add(old, now_ms)
            group.hosts[place] = new
            group.suspect = group.hosts[0]
            effects.append(
                Say(f"{group.replica_id} starts on {new.label}, and {old.label} becomes the last spare.")
            )
        return effects

    def demand(self, now_ms: int, for_repairs: int, least_groups: int) -> HostDemand:
        """Return the run's need for hosts. Suspects wait for ``for_repairs`` spares."""
        waiting = [group for group in self.groups.values() if group.awaits_hosts]
        substitutes = sum(self._needs_substitute(host) for group in waiting for host in group.hosts)
        awaited = self._needed() + substitutes + for_repairs
        usable = set(self._usable(now_ms))
        in_use = self._held_by(
            group for group in self.groups.values() if group.phase not in ENDED or group.lacks_hosts
        )
        kept = in_use.union(self._spares)
        return HostDemand(
            awaited,
            awaited + self._options.spare_hosts,
            usable=tuple(host.name for host in self._spares if host in usable),
            unusable=tuple(host.name for host in self._spares if not (host in usable or _is_hopeless(host))),
            useless=tuple(host.name for host in self.hosts.values() if host not in kept),
            stranded_on=self._stranded_on(least_groups),
        )

    def awaits(self, group: SupervisedGroup, availability: HostAvailability) -> bool:
        """Return whether a host that would help the group to start has this outlook."""
        absent = [host for host in group.hosts if host.state is not HostState.UP]
        if any(host.availability is availability for host in absent):
            return True
        takes_spare = not group.hosts or any(host.state is HostState.LOST for host in absent)
        return takes_spare and any(spare.availability is availability for spare in self._spares)

    def can_start(self, group: SupervisedGroup, now_ms: int) -> bool:
        """Return whether the group's hosts are up, or free spares can take the place of the others."""
        absent = sum(host.state is not HostState.UP for host in group.hosts) if group.hosts else self._size
        return self.has_spare(now_ms, absent)

    def swap(self, first: SupervisedGroup, second: SupervisedGroup) -> None:
        """Exchange the hosts of two groups that have never started."""
        first_hosts = first.hosts
        first.hosts = second.hosts
        second.hosts = first_hosts
        for group in (first, second):
            group.suspect = group.hosts[0] if group.hosts else self._nowhere

    def shortage(self, added: Collection[SupervisedGroup], now_ms: int) -> int:
        """Return how many hosts the ``added`` groups would lack. If none, lift exclusions as far as they need that."""
        lacking = self._needed() - len(self._usable(now_ms))
        lacking += self._size * sum(not self._keeps_hosts(group) for group in added)
        excluded = [
            spare
            for spare in self._spares
            if spare.state is not HostState.LOST and spare.free_from_ms > now_ms
        ]
        if lacking > len(excluded):
            return lacking - len(excluded)
        for host in excluded[: max(0, lacking)]:
            host.free_from_ms = now_ms
        return 0

    def revive(self, group: SupervisedGroup) -> None:
        """Prepare a group that has ended for another start. Drained and faulty hosts are not used again."""
        if not self._keeps_hosts(group):
            group.hosts = []
            group.suspect = self._nowhere

    def assign(self, group: SupervisedGroup, now_ms: int) -> None:
        """Give spares to a group without hosts, if there are enough."""
        if not group.hosts and self.has_room(now_ms):
            group.hosts = self.reserve(now_ms)
            group.suspect = group.hosts[0]

    def reserve(self, now_ms: int) -> list[Host]:
        """Take the spares for a whole group. Requires ``has_room``."""
        return [self._spares.take(now_ms) for _ in range(self._size)]

    def give_back(self, host: Host, free_from_ms: int) -> None:
        """Make a spare of a host that a group or its successor has left."""
        self._spares.add(host, free_from_ms)

    def has_spare(self, now_ms: int, count: int = 1) -> bool:
        """Return whether ``count`` hosts could be replaced."""
        return self._spares.count_free(now_ms) >= count

    def has_room(self, now_ms: int) -> bool:
        """Return whether the free spares suffice for a whole group."""
        return self._spares.count_free(now_ms) >= self._size

    def vacate(self, group: SupervisedGroup, now_ms: int) -> list[PolicyEffect]:
        """Make spares of an idle group's hosts. Those of a slow group are excluded for a time."""
        self.revive(group)
        hosts = group.hosts
        group.hosts = []
        group.suspect = self._nowhere
        for host in hosts:
            if group.incarnation.departs(Departure.SLOW):
                self._spares.exclude(host, now_ms)
            else:
                self._spares.add(host, now_ms)
        return self._recheck(hosts)

    def move_slow(self, group: SupervisedGroup, now_ms: int) -> list[PolicyEffect]:
        """Replace all hosts of a slow group with spares, if there still are enough, and exclude them for a time."""
        if not self.has_room(now_ms):
            return [Say(f"{group.replica_id} returns to its hosts, because the spares are no longer free.")]
        old = list(group.hosts)
        group.moved_for_speed = True
        moves = [self._exchange(group, host, "is slow", now_ms, excluded=len(old) == 1) for host in old]
        for host in old:
            self._spares.exclude(host, now_ms)
        return [
            *moves,
            *self._recheck(old),
            Say(f"{group.replica_id} moves to {labels_of(group.hosts)}."),
        ]

    def move_faulty(self, group: SupervisedGroup, faulty: list[Host], now_ms: int) -> list[PolicyEffect]:
        """Replace the hosts that fail the link tests with spares, if there still are enough, and exclude them for a time."""
        if not self.has_spare(now_ms, len(faulty)):
            return []
        effects: list[PolicyEffect] = []
        is_singled_out = len(faulty) == 1 or len(faulty) < len(group.hosts)
        for old in faulty:
            effects.append(self._exchange(group, old, "has a network fault", now_ms, excluded=is_singled_out))
            for_s = self._spares.exclude(old, now_ms) / 1000
            text = f"{old.label} is excluded for {for_s:g} s, and the group moves to {group.suspect.label}"
            effects.append(Say(f"{group.replica_id} has a network fault: {text}."))
        return [*effects, *self._recheck(faulty)]

    def group_on(self, host: Host) -> SupervisedGroup | None:
        """Return the group that runs on ``host``, or None for a spare."""
        return next((group for group in self.groups.values() if host in group.hosts), None)

    def hopeless(self, group: SupervisedGroup) -> str | None:
        """Return why restarting the group on its current hosts is pointless, or None."""
        if self._miscomputes(group.suspect):
            return f"computed wrong gradients in {group.suspect.failed_audits} of the audits"
        if group.failures > self._options.max_restarts:
            failures = max(group.failures, group.outage_restarts + 1)
            times = "once" if failures == 1 else f"{failures} times in a row"
            return f"failed {times} without contributing to a new step"
        return None

    def reason_to_move(self, group: SupervisedGroup, now_ms: int) -> str | None:
        """Return why the group's suspect host should be excluded now, or None if it should not or cannot be."""
        if group.moved or not self._spares.count_free(now_ms):
            return None
        budget = group.suspect.budget
        return self.hopeless(group) or (budget.describe() if budget.excess else None)

    def move(self, group: SupervisedGroup, now_ms: int) -> list[PolicyEffect]:
        """Replace the group's suspect host with a spare, if there is a reason to."""
        if (why := self.reason_to_move(group, now_ms)) is None:
            return []
        old = group.suspect
        moved = self._exchange(group, old, why, now_ms, excluded=True)
        group.failures = 0
        group.moved = True
        how_long = (
            "permanently" if self._miscomputes(old) else f"for {self._spares.exclude(old, now_ms) / 1000:g} s"
        )
        text = f"{old.label} is excluded {how_long}, and the group moves to {group.suspect.label}"
        rechecks = [] if self._miscomputes(old) else self._recheck([old])
        return [moved, *rechecks, Say(f"{group.replica_id} {why}: {text}.")]

    def reason_to_replace(self, group: SupervisedGroup, now_ms: int) -> str | None:
        """Return why the scheduler should replace the group's suspect host, for which there is no spare, or None."""
        host = group.suspect
        # Until some group has trained, the program is the likelier cause, and its user should not wait in a queue for the error.
        is_program_sound = any(other.has_trained for other in self.groups.values())
        if not (self._offer.can_replace and is_program_sound) or group.moved or self.has_spare(now_ms):
            return None
        # The scheduler may return the same machine, and an audit notices only a sample of the wrong results.
        if host.state is not HostState.UP or self._miscomputes(host):
            return None
        return self.hopeless(group) or (host.budget.describe() if host.budget.excess else None)

    def replace_suspect(self, group: SupervisedGroup, now_ms: int) -> list[PolicyEffect]:
        """Have the scheduler replace the group's suspect host, if there is a reason to."""
        if (why := self.reason_to_replace(group, now_ms)) is None:
            return []
        host = group.suspect
        host.state = HostState.LOST
        group.failures = 0
        group.moved = True
        return [ReplaceHost(host.name, f"the launcher replaces it, because {group.replica_id} {why}")]

    def replace_lost(self, group: SupervisedGroup, now_ms: int) -> list[PolicyEffect]:
        """Replace the group's hosts that are lost, queued or have a notice, while there are spares. They become spares."""
        effects: list[PolicyEffect] = []
        for old in list(group.hosts):
            is_lost = old.state is HostState.LOST
            is_queued = old.state is HostState.EXPECTED and old.availability in (
                HostAvailability.QUEUED,
                HostAvailability.HOPELESS,
            )
            if is_queued and self.has_spare(now_ms):
                self._exchange(group, old, "", now_ms)  # Nothing has run there, so this is no move.
                self._spares.add(old, now_ms)
            elif (is_lost or old.notice_ms is not None) and self._spares.count_free(now_ms):
                why = "has lost its host" if is_lost else "has a preemption notice"
                effects.append(self._exchange(group, old, why, now_ms))
                effects.append(
                    Say(f"{group.replica_id} moves from {old.label} to the spare {group.suspect.label}.")
                )
                self._spares.add(old, now_ms)
        return effects

    def drain(self, group: SupervisedGroup, now_ms: int) -> list[PolicyEffect]:
        """Replace all of the group's hosts with spares, if there are enough. The old hosts are not used again."""
        if self._spares.count_free(now_ms) < len(group.hosts):
            return []
        moves = [self._exchange(group, old, "is drained", now_ms) for old in list(group.hosts)]
        return [*moves, Say(f"{group.replica_id} is drained, and moves to {labels_of(group.hosts)}.")]

    def _exchange(
        self, group: SupervisedGroup, old: Host, why: str, now_ms: int, excluded: bool = False
    ) -> Emit:
        new = group.suspect = group.hosts[group.hosts.index(old)] = self._spares.take(now_ms)
        fields = {"replica_id": group.replica_id, "left": old.name, "host": new.name, "reason": why}
        return Emit("moved", {**fields, "excluded": True} if excluded else fields)

    def _new_host(self, name: str) -> Host:
        return Host(name, Budget(self._options.max_host_failures, self.window_ms))

    def _needed(self) -> int:
        return self._size * sum(group.awaits_hosts and not group.hosts for group in self.groups.values())

    def _needs_substitute(self, host: Host) -> bool:
        """Return whether a further host should be requested in the place of one that a group is waiting for."""
        if _is_hopeless(host):
            return True
        # Nothing else can be done about a host that the scheduler takes to be there, and the request can be withdrawn.
        is_only_remedy = self._offer.can_release and not self._offer.can_replace
        return (
            is_only_remedy and host.state is HostState.LOST and host.availability is HostAvailability.PRESENT
        )

    def _usable(self, now_ms: int) -> list[Host]:
        """Return the spares that are free, or will be once they have left the queue and their agents have connected."""
        return [
            spare
            for spare in self._spares
            if spare.free_from_ms <= now_ms
            and not _is_hopeless(spare)
            and (
                spare.state is not HostState.LOST
                or spare.availability in (HostAvailability.QUEUED, HostAvailability.ARRIVING)
            )
        ]

    def _held_by(self, groups: Iterable[SupervisedGroup]) -> set[Host]:
        """Return the hosts on which these groups, their successors or their predecessors run."""
        hosts: set[Host] = set()
        for group in groups:
            hosts.update(group.hosts, group.successor_hosts, (old for old, _, _ in group.vacated))
        return hosts

    def _stranded_on(self, least_groups: int) -> str:
        """Return a hopeless host if fewer than ``least_groups`` could train even with all spares that may yet come."""
        # A removal is taken back if the groups that were to stay do not return.
        groups = [
            group
            for group in self.groups.values()
            if group.is_live or group.lacks_hosts or group.awaits_removal
        ]
        hopeless = [
            host for group in groups if group.awaits_hosts for host in group.hosts if _is_hopeless(host)
        ]
        if not hopeless:
            return ""
        spares = sum(not _is_hopeless(spare) for spare in self._spares)
        lacking = sorted(
            sum(map(_is_hopeless, group.hosts)) if group.hosts else self._size for group in groups
        )
        can_train = len(lacking) >= least_groups and sum(lacking[:least_groups]) <= spares
        return "" if can_train else hopeless[0].name

    def _keeps_hosts(self, group: SupervisedGroup) -> bool:
        return bool(group.hosts) and not (
            group.incarnation.departs(Departure.DRAINED) or self._miscomputes(group.suspect)
        )

    def _recheck(self, hosts: list[Host]) -> list[PolicyEffect]:
        checked = [host for host in hosts if self._options.host_check and host.state is HostState.UP]
        for host in checked:
            host.state = HostState.EXPECTED
        return [Recheck(host.name) for host in checked]

    def _miscomputes(self, host: Host) -> bool:
        return host.failed_audits >= self._options.max_failed_audits


def _is_hopeless(host: Host) -> bool:
    """Return whether the host is of no further use.

    A host that the scheduler has given up is used for as long as its agent answers.
    """
    return host.availability is HostAvailability.HOPELESS and host.state is not HostState.UP
