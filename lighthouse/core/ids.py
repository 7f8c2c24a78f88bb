"""Quorum ids, which grow across restarts of the Lighthouse even if its store is lost (rule L1, F18)."""

from __future__ import annotations

EPOCHS_PER_S = 1024
COUNTER_BITS = 22
"""An id is ``epoch << COUNTER_BITS | counter``."""
MAX_EPOCH = 2**41 - 1
"""Ids stay below 2^63."""
_SIDE_IDS = 1 << (COUNTER_BITS - 2)
_SLOWER_FROM = 1_900_000_000 * EPOCHS_PER_S


def epoch_of(clock_seconds: float) -> int:
    """Return the epoch of a Unix time.

    From 2030 on there are only 64 epochs per second, so that they do not run out in 2038. The result is capped, so
    spare epochs remain even if the clock is more than a century ahead.
    """
    epoch = int(clock_seconds * EPOCHS_PER_S)
    return min(epoch, _SLOWER_FROM + (epoch - _SLOWER_FROM) // 16, MAX_EPOCH - 2**32)


def quorum_number(quorum_id: int) -> int:
    """Return the short number by which messages name a quorum: 1, 2, 3 and so on.

    It starts again at 1 when the Lighthouse restarts, so programs must compare the full id.
    """
    return quorum_id % (1 << COUNTER_BITS)


def preparation_id(epoch: int, count: int) -> int:
    """Return the id of an epoch's preparation number ``count``. These count down, so that they differ from quorum ids."""
    return ((epoch + 1) << COUNTER_BITS) - 1 - count % _SIDE_IDS


def link_test_id(epoch: int, count: int) -> int:
    """Return the id of an epoch's link test number ``count``. These lie between the ids of quorums and of preparations."""
    return preparation_id(epoch, count) - _SIDE_IDS


class QuorumIds:
    """Issues ids above every id seen so far, in an epoch above both the stored epoch and the clock's."""

    def __init__(self, stored_epoch: int | None, clock_seconds: float) -> None:
        self.epoch = max(stored_epoch or 0, epoch_of(clock_seconds)) + 1
        # The highest id that was issued, restored or observed.
        self.highest = 0
        # The last id issued, or the start of the epoch. It is below ``highest`` only if another Lighthouse issued
        # that.
        self._last = self.epoch << COUNTER_BITS

    def observe(self, quorum_id: int) -> None:
        """Record an existing id, unless it is so large that no id could follow it."""
        if quorum_id >> COUNTER_BITS < MAX_EPOCH:
            self.highest = max(self.highest, quorum_id)

    def take(self) -> int:
        """Return the next id. Start a new epoch if another Lighthouse has issued a higher id."""
        if self._last < self.highest:
            self.epoch = (self.highest >> COUNTER_BITS) + 1
            self._last = self.epoch << COUNTER_BITS
        self._last += 1
        self.highest = self._last
        return self._last
