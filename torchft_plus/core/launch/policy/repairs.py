"""Repairs the groups that the Lighthouse has left out because they fail its link tests (rule L17). Pure.

Some faults end with the process, and others stay with the host. So a group is restarted once, and if its fault is then
proven, it moves once. It moves at once if a spare is free, and the fault has occurred before (rule L19).
Otherwise the run continues without it. It stays alive, and returns if it passes a later test.

No budget is charged. The two repairs are available again when the group has trained, and ``launch.failure_window_s`` has
passed since the last one.
"""

from __future__ import annotations

from collections.abc import Callable

from lighthouse.history.bad_hosts import LASTING_FAILURES
from torchft_plus.core.launch.policy.budgets import Host
from torchft_plus.core.launch.policy.groups import Phase, SupervisedGroup
from torchft_plus.core.launch.policy.incarnation import Departure, Suspicion
from torchft_plus.core.launch.policy.interface import Emit, PolicyEffect, Suspected
from torchft_plus.core.launch.policy.placement import Placement


class Repairs:
    """Part of the restart policy.

    Args:
        placement: the groups and their hosts.
        ranks: the number of ranks per group.
        do: takes each effect.
    """

    def __init__(self, placement: Placement, ranks: int, do: Callable[[PolicyEffect], None]) -> None:
        self._placement = placement
        self._ranks = ranks
        self._do = do

    def judge(self, group: SupervisedGroup, event: Suspected, now_ms: int) -> bool:
        """Take the result of a running group's failed test. Return whether the group must be killed for a repair."""
        incarnation = group.incarnation
        is_new = incarnation.suspicion is None
        if is_new and incarnation.progressed and now_ms >= group.repairs_renewed_ms:
            group.restarted_for_link = False
            group.moved_for_link = False
        blocker = self._blocker(group, event)
        faulty = self._hosts_of(group, event.ranks)
        has_record = event.broken_quorums >= LASTING_FAILURES or all(host.exclusions for host in faulty)
        recurs = event.proven and has_record
        is_lasting = recurs or event.failures >= LASTING_FAILURES
        skips_restart = recurs and self._has_spares(len(faulty), now_ms)
        needs_host = is_lasting and (group.restarted_for_link or skips_restart) and not blocker
        incarnation.suspect(Suspicion(event.ranks, event.others_hold_state, needs_host))
        if not is_lasting:
            return False
        if blocker:
            self._report(group, "none", blocker)
            return False
        if needs_host and not self._has_spares(len(faulty), now_ms):
            self._report(group, "none", "a restart has not helped, and no spare is free")
            return False
        self._begin(group, now_ms)
        return True

    def use_spares(self, now_ms: int) -> list[SupervisedGroup]:
        """Give new spares to the groups that wait for one. Return those that must now be killed."""
        # The Lighthouse's word on who holds the state may be minutes old.
        if not any(group.trains for group in self._placement.groups.values()):
            return []
        due: list[SupervisedGroup] = []
        for group in self._waiting_for_hosts():
            if self._has_spares(len(self._faulty_hosts(group)), now_ms):
                self._begin(group, now_ms)
                due.append(group)
        return due

    def wanted_hosts(self) -> int:
        """Return how many spares the suspects need to move."""
        groups = self._placement.groups.values()
        return sum(len(self._faulty_hosts(group)) for group in groups if self._needs_host(group))

    def finish(self, group: SupervisedGroup, now_ms: int) -> list[PolicyEffect]:
        """Move a group that was killed for a repair, if that was the plan. Return no effect if it keeps its hosts."""
        moves: list[PolicyEffect] = []
        if self._needs_host(group):
            moves = self._placement.move_faulty(group, self._faulty_hosts(group), now_ms)
            group.moved_for_link = bool(moves)
        group.incarnation.stay(Departure.REPAIR)
        group.incarnation.clear()
        return moves

    def _blocker(self, group: SupervisedGroup, event: Suspected) -> str:
        """Return why the group gets no repair, or an empty string."""
        if not (event.others_hold_state and self._has_peer(group)):
            return "it may hold the only copy of the newest state"
        if not (event.proven or event.alone):
            return "several groups have failed their tests, which may be an outage of the network"
        if group.moved_for_link:
            return "neither a restart nor another host has helped"
        if group.restarted_for_link and not event.proven:
            return "a restart has not helped, and the tests do not show which host is at fault"
        return ""

    def _has_peer(self, group: SupervisedGroup) -> bool:
        """Return False if the groups that held the state at the time of the test may have died since."""
        others = [other for other in self._placement.groups.values() if other is not group]
        if group.incarnation.progressed:
            return any(other.trains for other in others)
        return any(other.phase is Phase.RUNNING and not other.is_left_out for other in others)

    def _begin(self, group: SupervisedGroup, now_ms: int) -> None:
        if self._needs_host(group):
            why = "a restart has not helped" if group.restarted_for_link else "the fault keeps returning"
            self._report(group, "move", why)
        else:
            self._report(group, "restart", "the fault may end with its processes")
        group.restarted_for_link = True
        group.repairs_renewed_ms = now_ms + self._placement.window_ms
        group.incarnation.depart(Departure.REPAIR)

    def _report(self, group: SupervisedGroup, action: str, reason: str) -> None:
        """Log a decision, unless it only repeats the last one after another test."""
        if group.incarnation.repair_note != reason:
            group.incarnation.repair_note = reason
            self._do(Emit("repair", {"replica_id": group.replica_id, "action": action, "reason": reason}))

    def _waiting_for_hosts(self) -> list[SupervisedGroup]:
        groups = self._placement.groups.values()
        return [group for group in groups if group.phase is Phase.RUNNING and self._needs_host(group)]

    def _needs_host(self, group: SupervisedGroup) -> bool:
        suspicion = group.incarnation.suspicion
        return suspicion is not None and suspicion.needs_host and group.phase in (Phase.RUNNING, Phase.KILLED)

    def _has_spares(self, count: int, now_ms: int) -> bool:
        """Return whether ``count`` spares are free.

        The spares for the groups that have been killed, and have yet to move, are taken.
        """
        moving = [
            other
            for other in self._placement.groups.values()
            if other.incarnation.departs(Departure.REPAIR) and self._needs_host(other)
        ]
        needed = count + sum(len(self._faulty_hosts(one)) for one in moving)
        return self._placement.has_spare(now_ms, needed)

    def _faulty_hosts(self, group: SupervisedGroup) -> list[Host]:
        suspicion = group.incarnation.suspicion
        return self._hosts_of(group, suspicion.ranks if suspicion else ())

    def _hosts_of(self, group: SupervisedGroup, ranks: tuple[int, ...]) -> list[Host]:
        """Return the hosts of the ranks that have failed, or all of them if the tests name no rank."""
        places = {rank * len(group.hosts) // self._ranks for rank in ranks}
        return [host for place, host in enumerate(group.hosts) if place in places] or list(group.hosts)
