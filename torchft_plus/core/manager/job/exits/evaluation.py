"""Lets a group that was asked to leave do so between two batches of an evaluation, which may outlast its grace time.

The ranks of a group may have different numbers of batches, with or without collectives in them. So they do not communicate
until one of them has been asked to leave. They then try a few times to be between two batches at the same moment.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field

from torchft_plus.core.manager.job.group.rendezvous import Rendezvous
from torchft_plus.core.manager.job.group.replica_group import ReplicaGroup
from torchft_plus.core.manager.job.weights import Weights
from torchft_plus.core.state.joiner.fsdp import reshard_all

logger = logging.getLogger(__name__)

LAST_EVALUATION_S = 2.0
"""The wait for an evaluation to end, in a group that was asked to leave."""
_RANKS_IN_EVALUATION_S = 8.0
"""The wait for the other ranks to end their batch of that evaluation, in the last of four attempts."""
_ASK_RANKS_EVERY_S = 1.0
_ATTEMPTS = 4


@dataclass(slots=True)
class _Running:
    has_changed_state: Callable[[], bool]
    asked_at_s: float | None = None
    """When this rank has noticed the request to leave."""
    looked_at_s: float = field(default_factory=time.monotonic)
    attempts_left: int = _ATTEMPTS


class Evaluations:
    """The evaluations of one rank.

    Args:
        group, weights: the Manager's.
        ranks: the barrier among the ranks of the group.
        is_asked: returns whether this rank knows that its group was asked to leave.
        leave: a collective that raises ``Left`` unless the group is still needed.
    """

    def __init__(
        self,
        group: ReplicaGroup,
        weights: Weights,
        ranks: Rendezvous,
        is_asked: Callable[[], bool],
        leave: Callable[[], None],
    ) -> None:
        self._group = group
        self._weights = weights
        self._ranks = ranks
        self.is_asked = is_asked
        self._leave = leave
        self._running: _Running | None = None

    @contextmanager
    def interruptible(self, has_changed_state: Callable[[], bool] = lambda: False) -> Generator[None]:
        """Let ``between_batches`` raise ``Left`` within the block. The caller must then pass that to ``Exits.leave``.

        An evaluation that has replaced the weights, for example by their average, runs to its end. So does one for which
        ``has_changed_state`` returns True.
        """
        has_changed_weights = self._weights.watch()
        self._running = _Running(lambda: has_changed_weights() or has_changed_state())
        try:
            yield
        finally:
            self._running = None

    def between_batches(self) -> None:
        """Leave if that is due. Outside ``interruptible``, this does nothing."""
        running = self._running
        if running is None or not running.attempts_left or not self._is_due(running):
            return
        # The wait doubles with each attempt, and the last one has the full time.
        wait_s = _RANKS_IN_EVALUATION_S / 2 ** (running.attempts_left - 1)
        if not self._ranks.try_barrier(wait_s):
            running.attempts_left -= 1
            return
        reshard_all()
        if any(self._group.exchange(running.has_changed_state())):
            running.attempts_left = 0
            logger.warning(
                "this evaluation has changed the state, so the group completes it before it leaves"
            )
            return
        self._leave()
        running.asked_at_s = None

    def _is_due(self, running: _Running) -> bool:
        """Return whether this rank has been asked to leave long enough ago, or another rank wants the barrier."""
        now_s = time.monotonic()
        if running.asked_at_s is None and self.is_asked():
            running.asked_at_s = now_s
        if running.asked_at_s is not None and now_s >= running.asked_at_s + LAST_EVALUATION_S:
            return True
        if now_s < running.looked_at_s + _ASK_RANKS_EVERY_S:
            return False
        running.looked_at_s = now_s
        return self._ranks.is_barrier_wanted()
