"""Compares the map-style batches of a group that stands in with one that the absent rank has really read."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from torchft_plus.core.data.checks.batch_digest import digest_of
from torchft_plus.core.data.checks.reservations import DataReservations

_EVERY = 16
_EARLY = (1, 2, 4, 8)


class Evidence(NamedTuple):
    """What the groups share about a batch."""

    virtual_rank: int
    epoch: int
    number: int
    indices: int
    contents: int


Load = Callable[[int, int, list[Any]], Any]
"""Loads a batch of the running epoch, given its virtual rank, its number and its indices. None if that rank is closed."""


class RepeatedBatches:
    """Keeps the evidence of every few batches.

    Args:
        reservations: reports a difference.
        load: loads a batch again.
    """

    def __init__(self, reservations: DataReservations, load: Load) -> None:
        self._load = load
        self._reservations = reservations
        self.unsent: dict[int, Evidence] = {}
        """By virtual rank, the newest evidence that the other groups lack."""
        self._known: dict[int, Evidence] = {}
        self._own = deque[tuple[Evidence, list[Any]]](maxlen=8)
        """The newest evidence of this process, each with its indices."""

    @staticmethod
    def is_due(number: int) -> bool:
        """Return whether this batch of an epoch is evidence."""
        return number % _EVERY == 0 or number in _EARLY

    def loaded(self, virtual_rank: int, epoch: int, number: int, indices: list[Any], batch: object) -> None:
        """Note a batch that ``is_due``."""
        self.unsent[virtual_rank] = Evidence(
            virtual_rank, epoch, number, digest_of(indices), digest_of(batch)
        )
        self._own.append((self.unsent[virtual_rank], indices))

    def received(self, offers: Sequence[Sequence[int]]) -> None:
        """Keep the evidence that a step has carried."""
        self._known |= {offer[0]: Evidence(*offer) for offer in offers}

    def number_to_compare(self, virtual_rank: int, epoch: int, start: int) -> int:
        """Return the batch that ``compare`` needs from a rank that is opened at ``start``."""
        known = self._known.get(virtual_rank)
        return known.number if known is not None and known.epoch == epoch and known.number <= start else start

    def compare(
        self, virtual_rank: int, epoch: int, number: int, indices: list[Any], in_workers: bool
    ) -> None:
        """Load a batch again, and report if the rank that is being opened may give other batches than it would have."""
        known = self._known.get(virtual_rank)
        reservations = self._reservations
        if known is not None and (known.epoch, known.number) != (epoch, number):
            known = None
        if not reservations.is_repeatable or (known is None and in_workers):
            return
        contents = digest_of(self._load(virtual_rank, number, indices))
        # New workers always begin alike. In this process, a generator of the dataset's own shows in a second load.
        if not in_workers and digest_of(self._load(virtual_rank, number, indices)) != contents:
            reservations.is_repeatable = False
            reservations.differs(virtual_rank)
        elif known is not None:
            is_other = known.contents != contents and (in_workers or not self._has_changed(epoch, number))
            if is_other or known.indices != digest_of(indices):
                reservations.differs(virtual_rank)

    def sampled(self, virtual_rank: int, epoch: int, number: int, indices: list[Any]) -> None:
        """Compare a batch of an earlier epoch, which is all the evidence if the rank has failed between two."""
        known = self._known.get(virtual_rank)
        if known is None or (known.epoch, known.number) != (epoch, number):
            return
        # Only a process that has trained in that epoch knows what the script did to the sampler then.
        if any(own.epoch == epoch for own, _ in self._own) and known.indices != digest_of(indices):
            self._reservations.differs(virtual_rank)

    def _has_changed(self, epoch: int, number: int) -> bool:
        """Return whether the script may have changed the dataset since that batch, so that no rank would repeat it."""
        for own, indices in self._own:
            if (own.epoch, own.number) == (epoch, number):
                return digest_of(self._load(own.virtual_rank, number, indices)) != own.contents
        return True
