"""Moves groups to spare hosts with a successor: after a drain or a preemption notice, and for an update. Pure.

The groups arrange the handover themselves (rule M26). This module decides when a successor starts, and what happens if
it fails or a deadline comes first.

If a successor fails or exceeds ``launch.successor_timeout_s``, the group leaves first and then restarts, unless the failure
has reverted an update.
"""

from __future__ import annotations

from collections.abc import Callable

from torchft_plus.core.launch.policy.budgets import HostState, labels_of
from torchft_plus.core.launch.policy.groups import ACTIVE, Phase, SupervisedGroup
from torchft_plus.core.launch.policy.incarnation import Departure, StartStage, Succession
from torchft_plus.core.launch.policy.interface import (
    DrainWanted,
    Emit,
    GiveOrder,
    KillSuccessor,
    Limits,
    Notice,
    PolicyEffect,
    PromoteSuccessor,
    StartSuccessor,
)
from torchft_plus.core.launch.policy.placement import Placement

MOST_OVERTIME_MS = 60_000
"""A host that outlives its notice is used again after the length of that notice, or after this time."""


class Migrations:
    """Part of the restart policy.

    Args:
        placement: the groups and their hosts.
        limits: the run file's restart settings.
        do: takes each effect.
    """

    def __init__(self, placement: Placement, limits: Limits, do: Callable[[PolicyEffect], None]) -> None:
        self._placement = placement
        self._limits = limits
        self._do = do
        self._timeout_ms = round(1000 * limits.restarts.successor_timeout_s)
        self.is_active = False
        """False if ``review`` has nothing to do."""
        self.deadline_ms: int | None = None
        """When to call ``review`` if no event comes first."""

    @property
    def is_saving(self) -> bool:
        """Whether groups are leaving with a checkpoint. None may start before that is written."""
        groups = self._placement.groups.values()
        return self.is_active and any(
            group.incarnation.departs(Departure.SAVES) and group.phase in ACTIVE for group in groups
        )

    def resume(self) -> None:
        """Call after an earlier launcher's groups and hosts have been restored."""
        groups = self._placement.groups.values()
        hosts = self._placement.hosts.values()
        self.is_active = any(
            group.successor_hosts or group.incarnation.departs(Departure.SAVES) for group in groups
        ) or any(host.notice_ms is not None for host in hosts)

    def may_start(self, group: SupervisedGroup, now_ms: int) -> bool:
        """Return whether the group can get a successor now."""
        incarnation = group.incarnation
        departs = incarnation.departs(Departure.DRAINED | Departure.REMOVED | Departure.SAVES)
        is_leaving = departs or incarnation.finishing or incarnation.ended_ranks
        is_free = group.trains and not (is_leaving or group.successor_hosts or group.vacated)
        return bool(self._timeout_ms) and is_free and self._placement.has_room(now_ms)

    def drain(self, order: DrainWanted, now_ms: int) -> None:
        """Start a successor if that is possible. After a refusal, the Lighthouse drains the group at once."""
        group = self._placement.groups.get(order.replica_id)
        text = ""
        if group is not None and group.successor_hosts:
            group.incarnation.drain_after_successor()
            text = "its successor has already been started"
        elif group is not None and order.in_sync and self.may_start(group, now_ms):
            group.incarnation.drain_after_successor()
            group.incarnation.use_successor()
            self._start(group, now_ms)
            text = f"it will leave once its successor on {labels_of(group.successor_hosts)} has caught up"
        self._do(Emit("answer", {"id": order.id, "refused": not text, "text": text, "order": "drain"}))

    def renew(self, group: SupervisedGroup, now_ms: int) -> None:
        """Start a successor for an update, if that is possible. If it fails, the group trains on."""
        if self.may_start(group, now_ms):
            self._start(group, now_ms)

    def notice(self, event: Notice, now_ms: int) -> SupervisedGroup | None:
        """Record a notice, unless the host already has an earlier deadline. Return the group that must leave the host."""
        host = self._placement.hosts.get(event.host)
        if host is None or (host.notice_ms is not None and host.notice_ms <= now_ms + event.within_ms):
            return None
        host.notice_ms = now_ms + event.within_ms
        host.half_time_ms = now_ms + event.within_ms // 2
        host.spared_ms = host.notice_ms + min(event.within_ms, MOST_OVERTIME_MS)
        host.free_from_ms = max(host.free_from_ms, host.spared_ms)
        self.is_active = True
        if (group := self._placement.group_on(host)) is not None:
            self._log(group, "notice", f"must leave {host.label} within {event.within_ms / 1000:g} s")
        return group

    def fail(self, group: SupervisedGroup, why: str, now_ms: int) -> None:
        """Give up the group's successor. The group then leaves as it would without a spare."""
        self._cancel(group, why, now_ms)
        if Succession.FOR_DRAIN in group.incarnation.succession and group.phase is Phase.RUNNING:
            self._do(GiveOrder("leave", group.replica_id))

    def take_over(self, group: SupervisedGroup, now_ms: int) -> None:
        """Make the successor's hosts the group's. The old ones stay unused until ``release``, and for good after a drain."""
        is_drained = Succession.FOR_DRAIN in group.incarnation.succession or group.incarnation.departs(
            Departure.DRAINED
        )
        self._log(
            group, "done", f"has moved from {labels_of(group.hosts)} to {labels_of(group.successor_hosts)}"
        )
        self._do(PromoteSuccessor(group.replica_id))
        reason = "is drained" if is_drained else "has a preemption notice"
        for old, new in zip(group.hosts, group.successor_hosts, strict=True):
            group.vacated.append((old, new, reason if is_drained or old.notice_ms is not None else ""))
            if not is_drained:
                self._placement.give_back(old, now_ms + self._limits.busy_timeout_ms)
        group.hosts = group.successor_hosts
        group.successor_hosts = []
        group.successor_until_ms = None
        group.suspect = group.hosts[0]
        group.failures = 0

    def release(self, group: SupervisedGroup, now_ms: int) -> None:
        """Free the hosts of a predecessor that has exited. A backend may now replace them."""
        for old, new, reason in group.vacated:
            old.free_from_ms = max(now_ms, old.spared_ms or 0)
            if reason:
                fields = {"replica_id": group.replica_id, "left": old.name, "host": new.name}
                self._do(Emit("moved", fields | {"reason": reason}))
        group.vacated = []

    def review(self, now_ms: int, is_ending: bool) -> list[SupervisedGroup]:
        """Apply all rules to the current state. Return the groups that must now be asked to leave."""
        groups = self._placement.groups.values()
        hosts = self._placement.hosts.values()
        for host in hosts:
            if host.spared_ms is not None and (now_ms >= host.spared_ms or host.state is HostState.LOST):
                host.notice_ms = host.half_time_ms = host.spared_ms = None
        for group in (member for member in groups if member.successor_hosts):
            self._review_successor(group, now_ms, is_ending)
        noticed = [
            member
            for member in groups
            if member.phase is Phase.RUNNING and member.has_notice and not is_ending
        ]
        noticed = [member for member in noticed if not member.incarnation.finishing]
        for group in noticed:
            if Succession.USED not in group.incarnation.succession and self.may_start(group, now_ms):
                group.incarnation.use_successor()
                self._start(group, now_ms)
        times = [*self._save_if_none_stays(noticed, now_ms), *map(self._leave_ms, noticed)]
        times += [*(member.successor_until_ms for member in groups), *(host.spared_ms for host in hosts)]
        self.deadline_ms = min(
            (time_ms for time_ms in times if time_ms is not None and time_ms > now_ms), default=None
        )
        self.is_active = self.deadline_ms is not None or self.is_saving
        due = [member for member in noticed if now_ms >= self._leave_ms(member)]
        for group in due:
            self._log(group, "leaving", "leaves its hosts, because their notice ends")
        # A group that is still starting gets no order from the Lighthouse, and has loaded an older checkpoint.
        starting = (member for member in groups if member.phase is Phase.RUNNING and not member.trains)
        return due + [
            member for member in starting if member.incarnation.departs(Departure.SAVES) and member not in due
        ]

    def _review_successor(self, group: SupervisedGroup, now_ms: int, is_ending: bool) -> None:
        if is_ending or not group.is_live or group.incarnation.finishing:
            self._cancel(group, "the group is ending", now_ms)
        elif any(host.notice_ms is not None for host in group.successor_hosts):
            group.incarnation.regain_successor()  # Other spares may be free.
            self.fail(group, "its host has a notice too", now_ms)
        elif now_ms >= (group.successor_until_ms or 0):
            limit = f"launch.successor_timeout_s = {self._timeout_ms / 1000:g}"
            self.fail(group, f"it did not take over within {limit}", now_ms)

    def _save_if_none_stays(self, noticed: list[SupervisedGroup], now_ms: int) -> list[int]:
        """Make all groups leave with a checkpoint if all have a notice. Return the time to which that is put off, if it is."""
        groups = self._placement.groups.values()
        if not any(member.trains for member in noticed) or self.is_saving:
            return []
        staying = (member for member in groups if member.phase is Phase.RUNNING and not member.has_notice)
        if any(member.trains or member.incarnation.start_stage is StartStage.TOOK_OVER for member in staying):
            return []
        save_ms = min(
            host.half_time_ms for member in noticed for host in member.hosts if host.half_time_ms is not None
        )
        if now_ms < save_ms and any(member.successor_hosts for member in noticed):
            return [save_ms]
        for group in (member for member in groups if member.phase in ACTIVE):
            if group.successor_hosts:
                self._cancel(group, "it did not take over in half of the notice's time", now_ms)
            group.incarnation.depart(Departure.SAVES)
            self._log(
                group, "saving", "is asked to save a checkpoint and leave, because all groups have a notice"
            )
        self._do(GiveOrder("stop", ""))
        return []

    def _leave_ms(self, group: SupervisedGroup) -> int:
        """Return when a group with a notice gets SIGTERM. That must not overtake the order to save."""
        margin_ms = 0 if group.incarnation.departs(Departure.SAVES) else self._limits.stop_grace_ms
        return min(
            max(host.half_time_ms or 0, host.notice_ms - margin_ms)
            for host in group.hosts
            if host.notice_ms is not None
        )

    def _start(self, group: SupervisedGroup, now_ms: int) -> None:
        group.successor_hosts = self._placement.reserve(now_ms)
        group.successor_until_ms = now_ms + self._timeout_ms
        self.is_active = True
        self._do(StartSuccessor(group.replica_id, tuple(host.name for host in group.successor_hosts)))
        self._log(group, "started", f"gets a successor on {labels_of(group.successor_hosts)}")

    def _cancel(self, group: SupervisedGroup, why: str, now_ms: int) -> None:
        self._do(KillSuccessor(group.replica_id))
        self._log(group, "failed", f"has lost its successor: {why}")
        for host in group.successor_hosts:
            self._placement.give_back(host, now_ms)
        group.successor_hosts = []
        group.successor_until_ms = None

    def _log(self, group: SupervisedGroup, state: str, text: str) -> None:
        name = group.replica_id
        self._do(Emit("migration", {"replica_id": name, "state": state, "text": f"{name} {text}"}))
