"""Tracks which buckets a step posts, in which order, and how many are posted."""

from __future__ import annotations

from collections.abc import Sequence

from torchft_plus.core.reduce.layout import BucketLayout


class BucketOrder:
    """The order of the buckets of ``layout``, which is the same on every replica.

    Parameters that were frozen at the start have their own buckets, which are *optional*: they take no memory and are not
    posted. A replica that finds a gradient in one (the parameter was unfrozen) requests that bucket through a flag in
    the last regular bucket, and marks the round as stale. All replicas read the same flags, and post that bucket too
    from then on. On a new communicator all such buckets are inactive again, so that a replica that has just joined agrees with
    the others.
    """

    def __init__(self, layout: BucketLayout) -> None:
        self._layout = layout
        self._communicator: object = None
        self.activated: set[int] = set()
        """Optional buckets that a replica has asked for on this communicator."""
        self.restart(None)

    def restart(self, communicator: object) -> None:
        """Begin a round in which nothing is posted yet; ``communicator`` is None while there is none."""
        if communicator is not None and communicator is not self._communicator:
            self.activated.clear()
            self._communicator = communicator
        last = self._layout.always - 1
        self.buckets = [*range(last), *sorted(self.activated), last]
        """The numbers of this round's buckets, in the order of posting. Only ``restart`` changes it."""
        self.places = {bucket: place for place, bucket in enumerate(self.buckets)}
        """The inverse of ``buckets``. An inactive bucket has no place."""
        self.posted = 0
        """``buckets[:posted]`` are posted. The reducer advances it, and only ``restart`` lowers it."""

    def is_complete(self) -> bool:
        """Return whether every bucket of this round is posted."""
        return self.posted == len(self.buckets)

    def first_unready(self, missing: Sequence[int]) -> int:
        """Return the place of the first bucket that is not ready. A bucket with requests waits for the end of the backward.

        Args:
            missing: the number of gradients that each bucket still waits for.
        """
        place = self.posted
        end = len(self.buckets)
        if self._layout.optional > 0:
            end -= 1  # The last bucket carries the requests.
        while place < end and not missing[self.buckets[place]]:
            place += 1
        return place

    def inactive(self) -> list[int]:
        """Return the buckets that this round skips."""
        return [
            bucket
            for bucket in range(self._layout.always, len(self._layout.buckets))
            if bucket not in self.places
        ]

    def activate(self, requests: Sequence[float]) -> None:
        """From the next round on, post each optional bucket whose count in ``requests`` is positive."""
        self.activated |= {self._layout.always + n for n, count in enumerate(requests) if count > 0}
