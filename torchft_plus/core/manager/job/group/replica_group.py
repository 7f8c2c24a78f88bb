"""Lets the ranks of one replica group agree on something outside a step's collectives."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lighthouse.common.deadlines import SILENCES
from torchft_plus.core.manager.job.group.exchange import GroupExchange
from torchft_plus.core.manager.job.peers.writer_role import WriterRole
from torchft_plus.core.manager.settings import Settings, SharedTimeouts
from torchft_plus.core.manager.training.outcome import ManagerError


class ReplicaGroup:
    """This rank's link to the other ranks of its group. They must all make the same calls in the same order.

    Args:
        settings, timeouts: this rank's.
        role: the writer's election, which rank 0 passes on to the others.
        new_exchange: returns an exchange with the given name.
    """

    def __init__(
        self,
        settings: Settings,
        timeouts: SharedTimeouts,
        role: WriterRole,
        new_exchange: Callable[[str], GroupExchange],
    ) -> None:
        self._settings = settings
        self._timeouts = timeouts
        self._role = role
        self.exchange = new_exchange("job")
        """Call it with a JSON value to get the values of all ranks."""
        self.separate_exchange = new_exchange
        """Returns a named exchange for another thread, which does not disturb the order of ``exchange``."""

    @property
    def timeout_s(self) -> float:
        """How long a group may keep the others waiting."""
        return self._timeouts.current.timeout_ms / 1000

    def from_leader(self, decide: Callable[[], Any]) -> Any:
        """Run ``decide`` on rank 0, and return its JSON result on all ranks, which also learn who is the writer."""
        role = self._role
        own = [decide(), role.writer, role.term] if self._settings.group_rank == 0 else None
        # Rank 0 may itself wait for other groups, and for a silent Lighthouse.
        silence_ms = SILENCES * self._timeouts.current.timeout_ms
        of_rank_0 = self.exchange(own, 2 * self.exchange.limit_ms + silence_ms)[0]
        result, role.writer, role.term = of_rank_0
        return result

    def check_all_ranks(self, advice: str) -> None:
        """Wait for the other ranks. Raise ManagerError with ``advice`` if they have continued without this call."""
        self.exchange(None, advice=advice)

    def all_ranks_are_between_steps(self, is_in_step: bool) -> bool:
        """Return whether all ranks have had an exception, and none of them within a step. Call once, after an exception."""
        exchange = self.separate_exchange("exception")
        try:
            return not any(exchange(is_in_step, self._timeouts.current.shutdown_ms))
        except (ManagerError, RuntimeError):
            return False
