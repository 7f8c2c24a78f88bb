"""Watches the incarnations that overlap with a group's current one: its successor, or its predecessor."""

from __future__ import annotations

from collections.abc import Iterator

from lighthouse.history.progress import RunProgress
from torchft_plus.core.launch.cluster.incarnations import Incarnations
from torchft_plus.core.launch.policy.interface import PolicyEvent, PredecessorGone, SuccessorExited, TookOver


class SuccessorWatch:
    """Derives the policy's events about them.

    Args:
        incarnations: the groups' incarnations.
        progress: the run's progress. A successor writes to its group's event log once it has taken over.
        exit_s: how long a predecessor may take to exit. It may be saving.
    """

    def __init__(self, incarnations: Incarnations, progress: RunProgress, exit_s: float) -> None:
        self._incarnations = incarnations
        self._progress = progress
        self._exit_s = exit_s
        self._until_s: dict[str, float] = {}

    def poll(self, now_s: float) -> Iterator[PolicyEvent]:
        """Yield the changes since the last call. Each must be decided on before the next is taken."""
        incarnations = self._incarnations
        for name, incarnation in list(incarnations.successors.items()):
            if incarnations.successors.get(name) is not incarnation:
                continue
            if self._progress.replicas[name].logged_incarnation == incarnation.id:
                yield TookOver(name)
            elif why := incarnation.take_failure():
                yield SuccessorExited(name, why)
        for name, incarnation in list(incarnations.predecessors.items()):
            if incarnation.is_gone or now_s >= self._until_s.setdefault(incarnation.id, now_s + self._exit_s):
                self._until_s.pop(incarnation.id, None)
                incarnations.kill_predecessor(name)
                yield PredecessorGone(name)
