"""The host level of the restart policy: assigns hosts to groups, and replaces them with spares. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from torchft_plus.launch.policy.budgets import Budget, Host, HostState, SpareHosts
from torchft_plus.launch.policy.groups import SupervisedGroup
from torchft_plus.launch.policy.interface import Emit, Limits, PolicyEffect, Say
from torchft_plus.launch.policy.snapshot import Snapshot, restore_fields, save_fields


class Placement:
    """Assigns hosts to groups.

    Args:
        replica_ids: the groups.
        hosts: the hosts of each group in turn, and then the spares.
        limits: the run file's restart settings.
        running: the hosts of each group that is already running.
    """

    def __init__(
        self,
        replica_ids: Sequence[str],
        hosts: Sequence[str],
        limits: Limits,
        running: Mapping[str, Sequence[str]],
    ) -> None:
        options = self._options = limits.restarts
        self.window_ms = math.ceil(1000 * options.failure_window_s)
        self.hosts = {name: Host(name, Budget(options.max_host_failures, self.window_ms)) for name in hosts}
        taken = {name for names in running.values() for name in names}
        free = [host for host in self.hosts.values() if host.name not in taken]
        self.groups: dict[str, SupervisedGroup] = {}
        for name in replica_ids:
            own = [self.hosts[host] for host in running.get(name, ())]
            own = own or [free.pop(0) for _ in range(limits.hosts_per_replica)]
            budget = Budget(options.max_group_failures, self.window_ms)
            self.groups[name] = SupervisedGroup(name, own, budget, own[0])
        self._spares = SpareHosts(free, self.window_ms)

    def save(self, offset_ms: int) -> Snapshot:
        """Return the state of all hosts. One that is neither a group's nor a spare has been retired."""
        hosts = {
            name: save_fields(host, offset_ms) | {"lost": host.state is HostState.LOST}
            for name, host in self.hosts.items()
        }
        groups = {name: [group.suspect.name, *group.host_names] for name, group in self.groups.items()}
        return {"hosts": hosts, "groups": groups, "spares": self._spares.names}

    def restore(self, saved: Snapshot, offset_ms: int) -> None:
        """Restore the state that ``save`` returned. Hosts that were added since become spares."""
        for name, fields in saved["hosts"].items():
            restore_fields(self.hosts[name], fields, offset_ms)
            self.hosts[name].state = HostState.LOST if fields["lost"] else HostState.EXPECTED
        for name, group in self.groups.items():
            group.suspect, *group.hosts = (self.hosts[host] for host in saved["groups"][name])
        spares = [*saved["spares"], *(name for name in self.hosts if name not in saved["hosts"])]
        self._spares = SpareHosts([self.hosts[name] for name in spares], self.window_ms)

    def group_on(self, host: Host) -> SupervisedGroup | None:
        """Return the group that runs on ``host``, or None for a spare."""
        return next((group for group in self.groups.values() if host in group.hosts), None)

    def hopeless(self, group: SupervisedGroup) -> str | None:
        """Return why restarting the group on its current hosts is pointless, or None."""
        if self._miscomputes(group.suspect):
            return f"computed wrong gradients in {group.suspect.failed_audits} of the audits"
        if group.failures > self._options.max_restarts:
            times = "once" if group.failures == 1 else f"{group.failures} times in a row"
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
        moved = self._exchange(group, old, why)
        group.failures, group.moved = 0, True
        how_long = (
            "permanently" if self._miscomputes(old) else f"for {self._spares.exclude(old, now_ms) / 1000:g} s"
        )
        text = f"{old.name} is excluded {how_long}, and the group moves to {group.suspect.name}"
        return [moved, Say(f"{group.replica_id} {why}: {text}.")]

    def replace_lost(self, group: SupervisedGroup, now_ms: int) -> list[PolicyEffect]:
        """Replace the group's lost hosts with spares, while there are any. A lost host that returns becomes a spare."""
        effects: list[PolicyEffect] = []
        for old in list(group.hosts):
            if old.state is HostState.LOST and self._spares.count_free(now_ms):
                effects.append(self._exchange(group, old, "has lost its host"))
                effects.append(
                    Say(f"{group.replica_id} moves from {old.name} to the spare {group.suspect.name}.")
                )
                self._spares.add(old, now_ms)
        return effects

    def drain(self, group: SupervisedGroup, now_ms: int) -> list[PolicyEffect]:
        """Replace all of the group's hosts with spares, if there are enough. The old hosts are not used again."""
        if self._spares.count_free(now_ms) < len(group.hosts):
            return []
        moves = [self._exchange(group, old, "is drained") for old in list(group.hosts)]
        return [*moves, Say(f"{group.replica_id} is drained, and moves to {', '.join(group.host_names)}.")]

    def _exchange(self, group: SupervisedGroup, old: Host, why: str) -> Emit:
        new = group.suspect = group.hosts[group.hosts.index(old)] = self._spares.take()
        return Emit(
            "moved", {"replica_id": group.replica_id, "left": old.name, "host": new.name, "reason": why}
        )

    def _miscomputes(self, host: Host) -> bool:
        return host.failed_audits >= self._options.max_failed_audits
