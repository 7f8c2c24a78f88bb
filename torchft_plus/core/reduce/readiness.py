"""Predicts when a bucket is full from the last step's hook counts, since scripts do not announce micro-batches."""

from __future__ import annotations

from collections.abc import Sequence


class Readiness:
    """Counts how often each parameter's hook fires, and compares that with the counts learned from the last step.

    Args:
        bucket_of: bucket of each parameter.
        buckets: number of buckets.
    """

    def __init__(self, bucket_of: Sequence[int], buckets: int) -> None:
        self._bucket_of = bucket_of
        self._has_learned = False
        self._learned = [0] * len(bucket_of)
        self._expected = [1] * buckets
        """How many parameters of each bucket fired in the last step. Until that is known, no bucket becomes full."""
        self.begin()

    def begin(self) -> None:
        """Reset the counts for a new step. Parameters that did not fire in the last step are not waited for."""
        self._counts = [0] * len(self._bucket_of)
        self.missing = self._expected.copy()
        """How many parameters of each bucket are expected to fire again. A bucket is full at 0."""

    def fired(self, indices: Sequence[int]) -> set[int]:
        """Count one firing of each of these parameters, and return their buckets."""
        counts = self._counts
        learned = self._learned
        bucket_of = self._bucket_of
        for index in indices:
            count = counts[index] = counts[index] + 1
            if count == learned[index]:
                self.missing[bucket_of[index]] -= 1
        return set(map(bucket_of.__getitem__, indices))

    def as_often_as_learned(self) -> bool:
        """Return whether no parameter is expected to fire again in this step. That is true while nothing is known."""
        return not self._has_learned or not any(self.missing)

    def any_fired(self) -> bool:
        """Return whether this step has had a backward, or a part of one."""
        return self._counts.count(0) < len(self._counts)

    def learn(self) -> None:
        """Adopt this step's complete counts as the prediction, unless no hook fired, as on a joiner."""
        if self._counts == self._learned or not self.any_fired():
            return
        self._learned = self._counts.copy()
        self._expected = [0] * len(self._expected)
        for bucket, count in zip(self._bucket_of, self._counts, strict=True):
            if count > 0:
                self._expected[bucket] += 1
        if not self._has_learned:
            self._has_learned = True
            self.missing = [0] * len(self._expected)
