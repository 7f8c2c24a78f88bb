"""Compares the hosts that the scheduler reports with those that the run needs. Pure.

In each turn the launcher passes the backend's report to ``observe``, which returns events for the restart policy. It then
passes that policy's demand to ``plan``, which returns the calls to make. No request is remembered: one that was lost shows
in the next report, and is made again. So a launcher that adopts a run needs nothing from its predecessor.

    the scheduler says           the host is part of the run                     it is in the reserve
    released                     request it                                      request it if a host is missing
    queued, starting, running    release it if it is surplus or useless          make it part of the run
    gone                         request it again, after a delay if it failed    as if released

A host that runs but stays unusable is replaced. The run ends if its last host was cancelled, or too few hosts can return.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from lighthouse.history.nodes import host_label
from torchft_plus.core.config.restarts import RestartOptions
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.policy.budgets import doubled
from torchft_plus.core.launch.policy.host_status import (
    Allocation,
    Cause,
    HostAvailability,
    HostPhase,
    HostStatus,
    Offer,
)
from torchft_plus.core.launch.policy.interface import HostAdded, HostObserved
from torchft_plus.core.launch.policy.placement import HostDemand

_FIRST_BACKOFF_MS = 2_000
_LONGEST_BACKOFF_MS = 600_000
_NO_STATUS = HostStatus(HostPhase.RUNNING)
"""A host of which the scheduler says nothing is taken to be there."""
_RELEASE_ORDER = (HostPhase.RELEASED, HostPhase.GONE, HostPhase.QUEUED, HostPhase.STARTING, HostPhase.RUNNING)


@dataclass(frozen=True, slots=True)
class Request:
    """Ask the scheduler for an allocation."""

    allocation: Allocation


@dataclass(frozen=True, slots=True)
class Release:
    """Give an allocation back. Its hosts are no longer part of the run."""

    allocation: Allocation


@dataclass(frozen=True, slots=True)
class Replace:
    """Ask the scheduler for another instance of a host."""

    host: str
    instance: str


@dataclass(frozen=True, slots=True)
class EndRun:
    """Stop the run, because it will not get the hosts to train on."""

    reason: str


Action = Request | Release | Replace | EndRun


@dataclass(frozen=True, slots=True)
class HostHealth:
    """What the launcher itself knows of the hosts, including those of the workers."""

    up: Collection[str]
    lost: Collection[str]
    busy: Collection[str]
    """The hosts that run workers, which the restart policy may take for spares."""
    step: int
    """The furthest step that the run has reached."""


@dataclass(slots=True)
class _Attempts:
    """The failures of one allocation since the run last made progress with it."""

    failures: int = 0
    first_failure_ms: int = 0
    failed_at_step: int = 0
    has_worked: bool = False
    """Whether all its agents have ever been connected."""
    is_hopeless: bool = False
    """Whether the run no longer counts on it. It is still requested, at long intervals."""
    reason: str = ""
    was_granted: bool = True
    """Whether it has had a node since its last request."""
    request_at_ms: int | None = None
    """Set while it is gone."""


class Provisioner:
    """Keeps the hosts of one run.

    Args:
        hosts: The hosts that are part of the run at first.
        offer: What the backend can do.
        options: The run file's restart settings.
        host_start_s: ``launch.host_start_s``.
    """

    def __init__(
        self, hosts: Iterable[str], offer: Offer, options: RestartOptions, host_start_s: float
    ) -> None:
        self._offer = offer
        self._options = options
        self._start_ms = round(1000 * host_start_s)
        self._hosts = {host: HostObserved(host) for host in hosts}
        """The hosts of the run, each with what the restart policy was last told of it."""
        self._allocation_of = {host: allocation for allocation in offer.allocations for host in allocation}
        self._joining: set[Allocation] = set()
        """What the last ``plan`` has taken from the reserve."""
        self._statuses: Mapping[str, HostStatus] = {}
        self._attempts: dict[Allocation, _Attempts] = {}
        self._lost_since_ms: dict[tuple[str, str], int] = {}
        """For each host that runs and is lost all the same, with its instance."""
        self._arriving_until_ms: dict[str, int] = {}
        """Has each host that is queued or has been, until its agent has connected or should have."""
        self._step = 0

    def observe(self, statuses: Mapping[str, HostStatus], now_ms: int) -> list[HostAdded | HostObserved]:
        """Take the backend's report, and return what has changed for the restart policy."""
        self._statuses = statuses
        events: list[HostAdded | HostObserved] = []
        for allocation in self._offer.allocations:
            if self._is_in_run(allocation) or self._is_held(allocation) or allocation in self._joining:
                for host in allocation:
                    if host not in self._hosts:
                        self._hosts[host] = HostObserved(host)
                        events.append(HostAdded(host))
                self._note_end(allocation, now_ms)
        self._joining.clear()
        for host, told in self._hosts.items():
            if not self._status(host).has_node:
                self._arriving_until_ms[host] = now_ms + self._start_ms
            elif now_ms >= self._arriving_until_ms.get(host, now_ms):
                self._arriving_until_ms.pop(host, None)
            observed = HostObserved(host, self._availability(host), self._status(host).node)
            if observed != told:
                self._hosts[host] = observed
                events.append(observed)
        return events

    def plan(self, demand: HostDemand, health: HostHealth, now_ms: int) -> list[Action]:
        """Return what to do about the last report. ``demand`` must follow from the events that ``observe`` returned."""
        self._note_progress(health)
        reserve = [allocation for allocation in self._offer.allocations if not self._is_in_run(allocation)]
        if reason := self._reason_to_end(demand, reserve):
            return [EndRun(reason)]
        actions: list[Action] = [*self._release(demand, health)]
        actions += self._request_again(now_ms)
        actions += self._request_more(demand.missing, reserve)
        actions += self._replace_unusable(health, now_ms)
        return actions

    # --- what the report means ------------------------------------------------------------------------------

    def _note_end(self, allocation: Allocation, now_ms: int) -> None:
        """Decide when an allocation that has just gone is requested again."""
        attempts = self._attempts_of(allocation)
        gone = [status for status in map(self._status, allocation) if status.phase is HostPhase.GONE]
        attempts.was_granted |= any(self._status(host).has_node for host in allocation)
        if not gone:
            attempts.request_at_ms = None
        elif attempts.request_at_ms is None:
            attempts.request_at_ms = now_ms + self._delay_ms(attempts, gone[0], now_ms)

    def _delay_ms(self, attempts: _Attempts, status: HostStatus, now_ms: int) -> int:
        if status.cause is Cause.CANCELLED:
            # The user may be cancelling all of the run's jobs.
            return round(1000 * deadlines.CANCELLED_HOSTS_S)
        # A request that vanishes before it is granted may do so every time.
        if status.cause is Cause.LOST and attempts.was_granted:
            return 0
        self._count_failure(attempts, status.reason, now_ms)
        return min(doubled(_FIRST_BACKOFF_MS, attempts.failures - 1), _LONGEST_BACKOFF_MS)

    def _count_failure(self, attempts: _Attempts, reason: str, now_ms: int) -> None:
        if not attempts.failures:
            attempts.first_failure_ms = now_ms
        attempts.failures += 1
        attempts.failed_at_step = self._step
        attempts.reason = reason
        # A request that has worked before may meet a passing outage. One that never has keeps its user waiting for the error.
        may_pass = (
            attempts.has_worked and now_ms - attempts.first_failure_ms < 1000 * self._options.host_wait_s
        )
        attempts.is_hopeless = attempts.failures > self._options.max_restarts and not may_pass

    def _note_progress(self, health: HostHealth) -> None:
        self._step = health.step
        for host in health.up:
            self._arriving_until_ms.pop(host, None)
        for allocation, attempts in self._attempts.items():
            if all(host in health.up and self._status(host).has_node for host in allocation):
                attempts.has_worked = True
                if health.step > attempts.failed_at_step:
                    attempts.failures = 0
                    attempts.is_hopeless = False

    def _availability(self, host: str) -> HostAvailability:
        status = self._status(host)
        if status.has_node:
            return HostAvailability.ARRIVING if host in self._arriving_until_ms else HostAvailability.PRESENT
        can_return = status.is_held or host in self._allocation_of
        if can_return and not self._attempts_of(self._unit_of(host)).is_hopeless:
            return HostAvailability.QUEUED
        return HostAvailability.HOPELESS

    def _reason_to_end(self, demand: HostDemand, reserve: list[Allocation]) -> str:
        statuses = [self._status(host) for host in self._hosts]
        if not any(status.has_node for status in statuses):
            for status in statuses:
                if status.phase is HostPhase.GONE and status.cause is Cause.CANCELLED:
                    return f"The run ends: {status.reason or 'its hosts were cancelled'}, and it has no other host."
        if demand.stranded_on and not reserve:
            host = demand.stranded_on
            attempts = self._attempts_of(self._unit_of(host))
            why = self._status(host).reason or "it is gone"
            if attempts.is_hopeless:
                why = f"{attempts.failures} requests have failed in a row, the last because {attempts.reason}"
            name = host_label(host, self._status(host).node)
            return f"The run ends: too few groups can train without {name}, which does not return ({why})."
        return ""

    # --- the actions ----------------------------------------------------------------------------------------

    def _release(self, demand: HostDemand, health: HostHealth) -> list[Release]:
        """Give back each allocation without which the groups and ``launch.spare_hosts`` still have their hosts."""
        if not self._offer.can_release:
            return []
        usable = set(demand.usable)
        spares = usable.union(demand.unusable)
        free = spares.union(demand.useless).intersection(self._hosts).difference(health.busy)
        candidates = [
            allocation for allocation in reversed(self._offer.allocations) if free.issuperset(allocation)
        ]
        # The run keeps those that it can use soonest.
        candidates.sort(
            key=lambda one: (usable.issuperset(one), _RELEASE_ORDER.index(self._status(one[0]).phase))
        )
        releases: list[Release] = []
        for allocation in candidates:
            if self._availability(allocation[0]) is HostAvailability.HOPELESS:
                continue  # It holds no node, and from the reserve it would be requested again at once.
            leaves_enough = all(
                hosts.isdisjoint(allocation) or len(hosts.difference(allocation)) >= demand.wanted
                for hosts in (usable, spares)
            )
            if leaves_enough:
                usable.difference_update(allocation)
                spares.difference_update(allocation)
                self._forget(allocation)
                releases.append(Release(allocation))
        return releases

    def _request_again(self, now_ms: int) -> list[Request]:
        requests: list[Request] = []
        for allocation in self._offer.allocations:
            if self._is_in_run(allocation) and not self._is_held(allocation):
                attempts = self._attempts_of(allocation)
                if attempts.request_at_ms is None or now_ms >= attempts.request_at_ms:
                    attempts.request_at_ms = None
                    attempts.was_granted = False
                    requests.append(Request(allocation))
        return requests

    def _request_more(self, missing: int, reserve: list[Allocation]) -> list[Request]:
        """Request allocations from ``reserve`` until they cover the ``missing`` hosts.

        The next ``observe`` makes these part of the run, even if the scheduler has refused them by then.
        """
        requests: list[Request] = []
        for allocation in reserve:
            if missing > 0:
                missing -= len(allocation)
                self._joining.add(allocation)
                requests.append(Request(allocation))
        return requests

    def _replace_unusable(self, health: HostHealth, now_ms: int) -> list[Replace]:
        """Replace the hosts that the scheduler runs, but that have been lost for as long as an agent may take to start."""
        if not self._offer.can_replace:
            return []
        self._lost_since_ms = {
            (host, status.instance): self._lost_since_ms.get((host, status.instance), now_ms)
            for host, status in self._statuses.items()
            if status.phase is HostPhase.RUNNING and host in self._hosts and host in health.lost
        }
        overdue: dict[Allocation, Replace] = {}
        for (host, instance), since_ms in self._lost_since_ms.items():
            if now_ms - since_ms >= self._start_ms:
                self._lost_since_ms[host, instance] = now_ms
                overdue[self._unit_of(host)] = Replace(host, instance)
        for unit, action in overdue.items():
            self._count_failure(self._attempts_of(unit), f"{action.host} had no usable agent", now_ms)
        return list(overdue.values())

    # --- the books ------------------------------------------------------------------------------------------

    def _forget(self, allocation: Allocation) -> None:
        self._attempts.pop(allocation, None)
        for host in allocation:
            del self._hosts[host]

    def _status(self, host: str) -> HostStatus:
        return self._statuses.get(host, _NO_STATUS)

    def _is_held(self, allocation: Allocation) -> bool:
        return all(self._status(host).is_held for host in allocation)

    def _is_in_run(self, allocation: Allocation) -> bool:
        return any(host in self._hosts for host in allocation)

    def _unit_of(self, host: str) -> Allocation:
        """Return the host's allocation. A fixed host fails by itself."""
        return self._allocation_of.get(host, (host,))

    def _attempts_of(self, unit: Allocation) -> _Attempts:
        return self._attempts.setdefault(unit, _Attempts())
