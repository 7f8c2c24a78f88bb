"""Exchanges of JSON values among the ranks of one group, through its store. They work before and after the steps too."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from lighthouse.common.deadlines import START_S
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.stores import SealedStore
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.start import group_store
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.process import group_timeout
from torchft_plus.core.reduce.within_group import WithinGroup

logger = logging.getLogger(__name__)

_CAUSE_OF_FAILURE_S = 2.0
"""The wait for the news of a dead rank, after a collective within the group has failed."""
_PLACE_KEY = "place of rank 1"


class GroupExchange:
    """All ranks of a group must make the same calls in the same order. Each thread needs its own ``name``."""

    def __init__(self, runtime: Runtime, name: str = "job") -> None:
        self._runtime = runtime
        self._name = name
        self._store: SealedStore | None = None
        self._calls = 0
        self._place = 0.0
        self.control_thread_runs = True
        """False once the Manager has shut down. The loss of a rank then shows only as a timeout."""

    @property
    def limit_ms(self) -> int:
        """The default limit of a wait. One rank alone may be busy saving, or slow to start."""
        runtime = self._runtime
        limit_ms = runtime.settings.busy_timeout_ms + runtime.timeouts.current.timeout_ms
        if (own_s := group_timeout.read_s()) > max(group_timeout.DEFAULTS):
            limit_ms = max(limit_ms, round(1000 * own_s))
        return max(limit_ms, round(1000 * START_S)) if runtime.loop.core.quorum is None else limit_ms

    def __call__(self, value: object, timeout_ms: int | None = None, advice: str = "") -> list[Any]:
        """Return the values of all ranks.

        Args:
            value: this rank's.
            timeout_ms: replaces ``limit_ms``.
            advice: for a script that makes the call only on rank 0.

        Raises:
            ManagerError: a rank did not make the call in time or, with ``advice``, has continued without it.
        """
        settings = self._runtime.settings
        if settings.group_world_size == 1:
            return [value]
        self._calls += 1
        topic = f"{self._name} {self._calls}"
        every_s = self._runtime.timeouts.current.timeout_ms / 2000
        look_at_s = time.monotonic() + every_s
        has_warned = False

        def check(failure: str) -> None:
            nonlocal look_at_s, has_warned
            self._check_alive(failure)
            if advice and not failure and time.monotonic() >= look_at_s:
                look_at_s = time.monotonic() + every_s
                if self._was_skipped(topic):
                    raise ManagerError(
                        f"rank 1 of this group has continued without making this call. {advice}"
                    )
                if not has_warned:
                    has_warned = True
                    logger.warning("the other ranks of this group have not made this call yet. %s", advice)

        try:
            return self._collectives(timeout_ms or self.limit_ms, check).exchange(topic, value)
        except CommunicatorError as error:
            raise ManagerError(f"{error}. {advice}" if advice else str(error)) from error

    def collectives(self) -> WithinGroup:
        """Return new collectives on the group's store, whose waits have the limit of an exchange."""
        return self._collectives(self.limit_ms, self._check_alive)

    def reach(self, place: float, publish: bool) -> None:
        """Record how far this rank's script has come, which tells a skipped call from a pause.

        With ``publish``, rank 1 sends it to the store, without waiting for an answer.
        """
        self._place = place
        if publish and self._store is not None and self._runtime.settings.group_rank == 1:
            with contextlib.suppress(dist.DistError):
                self._store.set(_PLACE_KEY, str(place))

    def _was_skipped(self, topic: str) -> bool:
        store = self._connect()
        # The place is read first, because rank 1 may make the call and continue at any time.
        is_ahead = store.check([_PLACE_KEY]) and float(store.get(_PLACE_KEY)) > self._place
        return is_ahead and not store.check([f"{topic}/1"])

    def _collectives(self, limit_ms: int, check: Callable[[str], None]) -> WithinGroup:
        settings = self._runtime.settings
        rank = settings.group_rank
        ranks = settings.group_world_size
        return WithinGroup(self._connect(), rank, ranks, settings.bind_host, limit_ms, check)

    def _connect(self) -> SealedStore:
        if self._store is None:
            settings = self._runtime.settings
            # The store may outlive a restart of the group. The leader's address is new each time.
            scope = f"{settings.leader_key}/{self._runtime.control_thread.link_address}"
            self._store = SealedStore(group_store.connect(settings), settings.security.token, scope)
        return self._store

    def _check_alive(self, failure: str) -> None:
        """After a ``failure`` the control thread gets time to notice a death, which it reports with the right exit status."""
        if not self.control_thread_runs:
            return
        control_thread = self._runtime.control_thread
        end_s = time.monotonic() + _CAUSE_OF_FAILURE_S
        while failure and not control_thread.lost and time.monotonic() < end_s:
            time.sleep(0.01)
        if control_thread.lost:
            raise ManagerError(f"this group has lost a rank: {control_thread.lost}")
