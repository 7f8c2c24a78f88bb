"""Turns a scheduler's slow calls into a backend's ``observe``, ``request``, ``release`` and ``replace``."""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.policy.host_status import Allocation, HostPhase, HostStatus

logger = logging.getLogger(__name__)

_ERROR_BACKOFF_S = 30.0
_RELEASED = HostStatus(HostPhase.RELEASED)
_SUBMITTING = HostStatus(HostPhase.QUEUED)


class Scheduler(Protocol):
    """The calls to one scheduler. They may block, and raise ConfigError if it does not answer."""

    def look(self) -> Mapping[str, HostStatus]:
        """Return the status of each host that the scheduler knows. It must show the effect of the earlier calls."""
        ...

    def submit(self, allocation: Allocation) -> None:
        """Request an allocation. If the scheduler refuses it, the next ``look`` reports it as gone."""
        ...

    def cancel(self, allocation: Allocation) -> None:
        """End what is left of an allocation, and forget it."""
        ...


@dataclass(frozen=True, slots=True, eq=False)
class _DesiredState:
    """What the launcher last wanted for an allocation."""

    is_wanted: bool
    unwanted_instance: str | None = None


class SchedulerThread:
    """Calls ``scheduler`` on a thread of its own, and only as far as a fresh listing shows that a call is needed.

    So a request may be repeated, and a submission that has timed out but succeeded is not made twice.

    Args:
        scheduler: Makes the calls.
        allocations: All that may be requested.
        every_s: The time between two listings.

    Raises:
        ConfigError: The first listing has failed.
    """

    def __init__(self, scheduler: Scheduler, allocations: tuple[Allocation, ...], every_s: float) -> None:
        self._scheduler = scheduler
        self._allocations = allocations
        self._every_s = every_s
        self._lock = threading.Lock()
        self._desired: dict[Allocation, _DesiredState] = {}
        """The desired states that ``_listed`` does not show yet."""
        self._listed = self._look()
        self._statuses = self._listed
        self._has_changed = threading.Event()
        self._is_closing = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="scheduler", daemon=True)
        self._thread.start()

    def observe(self) -> Mapping[str, HostStatus]:
        """Return the last listing, in which the desired states count as reached."""
        return self._statuses

    def request(self, allocation: Allocation) -> None:
        """Submit the allocation, unless the scheduler holds all of it."""
        if self._is_held(allocation, self._statuses):
            return
        # A release that is still open must not be undone, because its node may be drained or faulty.
        released = self._listed[allocation[0]].instance if allocation in self._desired else None
        self._set_desired(allocation, _DesiredState(is_wanted=True, unwanted_instance=released))

    def release(self, allocation: Allocation) -> None:
        """Cancel the allocation."""
        self._set_desired(allocation, _DesiredState(is_wanted=False))

    def replace(self, host: str, instance: str) -> None:
        """Cancel the host's allocation and submit it again, if the host still has this instance."""
        status = self._statuses.get(host, _RELEASED)
        if status.has_node and status.instance == instance:
            for allocation in self._allocations:
                if host in allocation:
                    self._set_desired(allocation, _DesiredState(is_wanted=True, unwanted_instance=instance))

    def close(self) -> None:
        """Stop the thread. The caller cancels what is left."""
        self._is_closing.set()
        self._has_changed.set()
        self._thread.join(deadlines.RELEASE_HOSTS_S)

    def _set_desired(self, allocation: Allocation, desired: _DesiredState) -> None:
        with self._lock:
            self._desired[allocation] = desired
            self._publish()
        self._has_changed.set()

    def _publish(self) -> None:
        statuses = dict(self._listed)
        for allocation, desired in self._desired.items():
            statuses |= dict.fromkeys(allocation, _SUBMITTING if desired.is_wanted else _RELEASED)
        self._statuses = statuses

    def _serve(self) -> None:
        has_warned = False
        while True:
            self._has_changed.wait(self._every_s)
            self._has_changed.clear()
            if self._is_closing.is_set():
                return
            try:
                self._turn()
                has_warned = False
            except Exception as error:  # noqa: BLE001 - Without this thread, the run would never get a host again.
                if not has_warned:
                    logger.warning(
                        "A call to the scheduler has failed, and the launcher keeps trying: %s", error
                    )
                has_warned = True
                if self._is_closing.wait(_ERROR_BACKOFF_S):
                    return

    def _turn(self) -> None:
        with self._lock:
            pending = dict(self._desired)
        listed = self._look()
        errors: dict[Allocation, ConfigError] = {}
        for allocation, desired in pending.items():
            if self._is_closing.is_set():
                return
            try:
                self._carry_out(allocation, desired, listed)
            except ConfigError as error:  # The other allocations must not wait for this one.
                errors[allocation] = error
        if pending:
            listed = self._look()
        with self._lock:
            self._listed = listed
            for allocation, desired in pending.items():
                # The launcher may have changed its mind meanwhile.
                if self._desired[allocation] is desired and allocation not in errors:
                    del self._desired[allocation]
            self._publish()
        if errors:
            raise next(iter(errors.values()))

    def _carry_out(
        self, allocation: Allocation, desired: _DesiredState, listed: Mapping[str, HostStatus]
    ) -> None:
        statuses = [listed[host] for host in allocation]
        is_unwanted_instance = any(status.instance == desired.unwanted_instance for status in statuses)
        if desired.is_wanted and self._is_held(allocation, listed) and not is_unwanted_instance:
            return
        if any(status.phase is not HostPhase.RELEASED for status in statuses):
            self._scheduler.cancel(allocation)
        if desired.is_wanted:
            self._scheduler.submit(allocation)

    def _look(self) -> dict[str, HostStatus]:
        released = {host: _RELEASED for allocation in self._allocations for host in allocation}
        return released | dict(self._scheduler.look())

    @staticmethod
    def _is_held(allocation: Allocation, statuses: Mapping[str, HostStatus]) -> bool:
        return all(statuses[host].is_held for host in allocation)
