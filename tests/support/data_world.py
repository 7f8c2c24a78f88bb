"""A run without processes: groups that read data, commit, are refused, fall behind and restart."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from lighthouse.common.reservations import Code, Reservation, warning_fields
from torchft_plus.core.manager.training.step_data import DataOfSteps


class Numbers:
    """A dataset of its own indices."""

    def __init__(self, count: int) -> None:
        self.count = count

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> int:
        return index


class Events:
    def __init__(self) -> None:
        self.emitted: list[tuple[str, dict[str, Any]]] = []

    def emit(self, kind: str, **fields: Any) -> None:
        self.emitted.append((kind, fields))


class Differences:
    """Accepts every difference, so that each is only logged."""

    accepted = frozenset(Code)

    def __init__(self, events: Events) -> None:
        self._events = events

    def report(self, reservation: Reservation, text: str, is_trained: bool = False) -> None:
        self._events.emit("warning", **warning_fields(text, reservation))


class FakeManager:
    """Reports the committed positions, or none before the state has arrived."""

    def __init__(self, group: int, committed: dict[str, int], knows: bool) -> None:
        self._group = group
        self._committed = committed
        self.knows = knows
        self.events = Events()
        self.followed: list[DataOfSteps] = []
        self.reader_states: dict[str, list[Any]] = {}
        self._observers: list[Any] = []

    def __job__(self) -> Any:
        parts = SimpleNamespace(add=self._observers.append)
        return SimpleNamespace(parts=parts, differences=Differences(self.events))

    def shutdown(self) -> None:
        for observer in self._observers:
            observer.close(wait=True)

    def replica_id(self) -> str:
        return f"replica_{self._group}"

    def add_reader(self, reader: object) -> None: ...

    def follow(self, data: DataOfSteps) -> None:
        self.followed.append(data)

    @property
    def positions(self) -> dict[str, int]:
        return dict(self._committed) if self.knows else {}


@dataclass
class World:
    """Holds each group's data, built by ``make(manager, group)``, and records what was committed."""

    groups: int
    make: Callable[[FakeManager, int], Any]
    committed: dict[str, int] = field(default_factory=dict)
    trained: list[Any] = field(default_factory=list)
    ended: set[int] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.managers: dict[int, FakeManager] = {}
        self.data: dict[int, Any] = {}
        for group in range(self.groups):
            self.start(group, knows=True)

    def start(self, group: int, knows: bool = False) -> None:
        """Restart a group; without ``knows`` its state arrives later."""
        self.managers[group] = FakeManager(group, self.committed, knows)
        self.data[group] = self.make(self.managers[group], group)

    def step(self, refused: set[int] = frozenset(), late: set[int] = frozenset()) -> None:  # type: ignore[assignment]
        """All groups draw; all but ``refused`` contribute. ``late`` gets its state between draw and step."""
        drawn: dict[int, Any] = {}
        for group, data in self.data.items():
            if group in self.ended:
                continue
            try:
                drawn[group] = next(data)
            except StopIteration:
                self.ended.add(group)
        moved: dict[str, int] = {}
        for group, batch in drawn.items():
            manager = self.managers[group]
            contributes = manager.knows or group in late
            manager.knows = manager.knows or group in late
            contributes = contributes and all(data.abstention() is None for data in manager.followed)
            if contributes and group not in refused:
                self.trained.append((group, batch))
                for data in manager.followed:
                    moved.update(data.positions())
        self.committed.update(moved)
        for group in drawn:
            self.managers[group].knows = True  # the state has arrived by the end of the step
            for data in self.managers[group].followed:
                data.step_ended()

    def finish(self, limit: int = 10_000) -> None:
        """Step until the data of all groups ends."""
        for _ in range(limit):
            if len(self.ended) == self.groups:
                return
            self.step()
        raise AssertionError(f"the data does not end; positions {self.committed}")
