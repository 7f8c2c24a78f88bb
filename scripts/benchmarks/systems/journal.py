"""The replica groups' step reports, and the figures of a kill derived from them."""

from __future__ import annotations

import statistics
import threading
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from benchmarks.harness.children import Worker, wait_until


@dataclass(frozen=True, slots=True)
class Attempt:
    """One pass through the training loop."""

    time: float
    step: int
    committed: bool
    participants: int
    crc: int | None


@dataclass(slots=True)
class Journal:
    """Attempts of all groups, by replica id; filled by reader threads, read by the bench."""

    attempts: dict[str, list[Attempt]] = field(default_factory=dict)
    lock: threading.Lock = field(default_factory=threading.Lock)

    def add(self, replica_id: str, line: dict[str, Any]) -> None:
        """One line of a group."""
        with self.lock:
            self.attempts.setdefault(replica_id, []).append(Attempt(**line))

    def of_all(self) -> list[Attempt]:
        """The attempts of all groups."""
        with self.lock:
            return [attempt for own in self.attempts.values() for attempt in own]

    def wait(self, workers: Collection[Worker], start: float, count: int, participants: int = 0) -> None:
        """Wait until each of these groups has made ``count`` such ``commits``. Raises ChildFailed."""
        wait_until(
            lambda: all(len(self.commits(one.name, start, participants)) >= count for one in workers),
            f"{count} commits, see {', '.join(str(one.log) for one in workers)}",
            workers,
        )

    def since(self, replica_id: str, start: float) -> list[Attempt]:
        """Attempts that ended after ``start``."""
        with self.lock:
            return [attempt for attempt in self.attempts.get(replica_id, []) if attempt.time > start]

    def commits(self, replica_id: str, start: float, participants: int = 0) -> list[Attempt]:
        """Commits after ``start`` with at least this many participants."""
        since = self.since(replica_id, start)
        return [attempt for attempt in since if attempt.committed and attempt.participants >= participants]

    def normal_step_s(self, replica_id: str, before: float, count: int = 20) -> float:
        """Median time between the last commits before a moment."""
        with self.lock:
            times = [one.time for one in self.attempts[replica_id] if one.committed and one.time <= before]
        recent = times[-count - 1 :]
        return statistics.median(late - early for early, late in pairwise(recent))

    def longest_gap_s(self, replica_id: str, start: float, end: float) -> float:
        """Longest time between commits, from the last one before ``start`` to the first one after ``end``."""
        with self.lock:
            times = [one.time for one in self.attempts[replica_id] if one.committed]
        first = max((index for index, time in enumerate(times) if time <= start), default=0)
        last = next((index for index, time in enumerate(times) if time >= end), len(times) - 1)
        span = times[first : last + 1]
        return max((late - early for early, late in pairwise(span)), default=0.0)

    def compared_since(self, replica_ids: Iterable[str], start: float) -> bool:
        """Whether these groups (two or more) all reported a digest for one step after ``start``."""
        told = [
            {one.step for one in self.commits(name, start, 1) if one.crc is not None} for name in replica_ids
        ]
        return len(told) > 1 and bool(set.intersection(*told))

    def disagreements(self) -> tuple[int, int]:
        """(steps with mismatched parameters, steps compared)."""
        by_step: dict[int, list[int]] = {}
        for attempt in self.of_all():
            if attempt.committed and attempt.crc is not None:
                by_step.setdefault(attempt.step, []).append(attempt.crc)
        compared = [crcs for crcs in by_step.values() if len(crcs) > 1]
        return sum(len(set(crcs)) > 1 for crcs in compared), len(compared)
