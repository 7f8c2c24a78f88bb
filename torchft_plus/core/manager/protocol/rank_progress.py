"""The progress of each rank of a group, and which of them hold the group up (rule M19). Pure.

A rank that is blocked before its first step, or before it has posted, is not waiting.
"""

from __future__ import annotations

from lighthouse.common.messages import FINISHED, WAITING_PHASES, Progress
from torchft_plus.core.manager.protocol.slow_work import COMPILING
from torchft_plus.pb import peer_pb2 as pb

NOT_WAITING = {"start": "prepare", "reduce": "post"}
"""For each waiting phase, the phase of a rank that has entered it, but is computing or blocked instead of waiting."""
_PHASE_ORDER = {"apply": 0, "prepare": 1, "compute": 2, COMPILING: 2}
"""The order of the phases that follow a commit. All others come after these."""
Marks = tuple[int, ...]
"""A number for each rank, which grows whenever that rank makes progress."""


class RankProgress:
    """Combines the samples of each rank's training thread with the waits that the rank reports."""

    def __init__(self, ranks: int) -> None:
        # The last sample of each rank's training thread.
        self.threads = [Progress(), *[Progress(phase="start")] * (ranks - 1)]
        # Ranks whose scripts are waiting for a result, under any quorum.
        self.waiting_scripts: set[int] = set()
        # The ``RankRecovery.Activity`` of the ranks that have one.
        self.recovering: dict[int, int] = {}
        # Ranks that are connected but send no heartbeats. Their other entries may be out of date (rule M27).
        self.silent: frozenset[int] = frozenset()
        # How often each rank's wait, recovery or silence was recorded. ``marks`` counts that as progress.
        self._reports = [0] * ranks

    @property
    def waits_at_boundary(self) -> bool:
        """True if a rank of this joiner is waiting between two steps."""
        return pb.RankRecovery.WAITING in self.recovering.values()

    def set_waiting(self, rank: int, waits: bool) -> None:
        """Record that a rank's script has started or stopped waiting for a result."""
        self._reports[rank] += 1
        if waits:
            self.waiting_scripts.add(rank)
        else:
            self.waiting_scripts.discard(rank)

    def set_recovery(self, rank: int, activity: int) -> None:
        """Record what a joiner's rank is doing between two steps; 0 if it has finished."""
        self._reports[rank] += 1
        self.recovering.pop(rank, None)
        if activity:
            self.recovering[rank] = activity

    def set_silent(self, ranks: frozenset[int]) -> None:
        """Record which ranks are silent now."""
        for rank in ranks ^ self.silent:
            self._reports[rank] += 1
        self.silent = ranks

    def marks(self) -> Marks:
        """Return a number for each rank that grows whenever that rank makes progress."""
        return tuple(
            thread.counter + reports for thread, reports in zip(self.threads, self._reports, strict=True)
        )

    def working(self) -> list[int]:
        """Return the ranks that are not waiting for other groups.

        If one rank's script waits, none counts as working, because they may be blocked in a collective with it. If
        some ranks are silent, only those count, for the same reason.
        """
        if self.silent:
            return sorted(self.silent)
        if self.recovering:
            ranks = range(len(self.threads))
            return [rank for rank in ranks if self.recovering.get(rank) != pb.RankRecovery.WAITING]
        if self.waiting_scripts:
            return []
        return [
            rank
            for rank, thread in enumerate(self.threads)
            if thread.phase not in (*WAITING_PHASES, FINISHED)
        ]

    def furthest_behind(self) -> list[int]:
        """Return the working ranks that have made the least progress. The others may be waiting for them."""
        places = {rank: _place(self.threads[rank]) for rank in self.working()}
        least = min(places.values(), default=None)
        return [rank for rank, place in places.items() if place == least]

    def has_rank_waiting(self) -> bool:
        """Return True if a rank has computed its gradients, and so waits for those that are furthest behind."""
        behind = self.furthest_behind()
        return bool(behind) and any(
            rank not in behind and thread.phase in ("reduce", NOT_WAITING["reduce"])
            for rank, thread in enumerate(self.threads)
        )

    def all_moved(self, since: Marks) -> bool:
        """Return True if there was progress after ``since``, and every rank that is working took part in it."""
        marks = self.marks()
        return marks != since and all(marks[rank] != since[rank] for rank in self.working())


def _place(thread: Progress) -> tuple[int, int]:
    """Return a key that sorts ranks by how far they have come."""
    return thread.step, _PHASE_ORDER.get(thread.phase, len(_PHASE_ORDER))
