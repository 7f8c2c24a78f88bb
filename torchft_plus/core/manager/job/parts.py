"""The objects that front ends, and the core's optional features, have added to a rank."""

from __future__ import annotations

from typing import Any

from torchft_plus.core.manager.job.observers import StepObserver


def _follows_vote(observer: StepObserver) -> bool:
    own = (observer.notes, observer.step_finished, observer.step_committed)
    defaults = [StepObserver.notes, StepObserver.step_finished, StepObserver.step_committed]
    return [getattr(method, "__func__", None) for method in own] != defaults


class RankParts:
    """Finds a part by its class, and keeps those that are a ``StepObserver`` in the order of their calls."""

    def __init__(self) -> None:
        self.observers: list[StepObserver] = []
        self.vote_observers: list[StepObserver] = []
        """Those that do something in ``notes``, ``step_finished`` or ``step_committed``, while the device waits."""
        self._by_class: dict[type, Any] = {}

    def add(self, *parts: object) -> None:
        """Make ``parts`` belong to this rank. All ranks of a group must add their observers in the same order."""
        for part in parts:
            self._by_class.setdefault(type(part), part)
            if isinstance(part, StepObserver):
                self.observers.append(part)
        self.observers.sort(key=lambda observer: observer.stage)
        self.vote_observers = list(filter(_follows_vote, self.observers))

    def find[T](self, kind: type[T]) -> T | None:
        """Return the first part of exactly this class, or None."""
        return self._by_class.get(kind)

    def get[T](self, kind: type[T]) -> T:
        """Like ``find``, for a part that every such Manager has."""
        return self._by_class[kind]
