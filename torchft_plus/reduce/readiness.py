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
        self._buckets = buckets
        self._learned: list[int] | None = None
        self._counts = [0] * len(bucket_of)
        self._missing = [0] * buckets

    def begin(self) -> None:
        """Reset the counts for a new step. Parameters that did not fire in the last step are not waited for."""
        self._counts = [0] * len(self._bucket_of)
        self._missing = [0] * self._buckets
        for bucket, expected in zip(self._bucket_of, self._learned or (), strict=False):
            self._missing[bucket] += expected > 0

    def fired(self, index: int) -> int:
        """Count one firing of parameter ``index``; returns its bucket."""
        self._counts[index] += 1
        bucket = self._bucket_of[index]
        if self._learned is not None and self._counts[index] == self._learned[index]:
            self._missing[bucket] -= 1
        return bucket

    def is_full(self, bucket: int) -> bool:
        """True if no parameter of ``bucket`` is expected to fire again; False while nothing has been learned."""
        return self._learned is not None and self._missing[bucket] == 0

    def as_often_as_learned(self) -> bool:
        """True if no parameter is expected to fire again in this step (also if nothing is known yet)."""
        return self._learned is None or not any(self._missing)

    def any_fired(self) -> bool:
        """True if this step has had (a part of) a backward."""
        return any(self._counts)

    def learn(self) -> None:
        """Adopt this step's complete counts as the prediction, unless no hook fired, as on a joiner."""
        if self.any_fired():
            self._learned = list(self._counts)
