"""Iterable data: each batch is committed exactly once, with and without saved positions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.data_world import FakeManager, World

from torchft_plus.data import CommittedStream


class Lines:
    """A stream without a state."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.reads = 0
        self.epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[tuple[int, int]]:
        for number in range(self.count):
            self.reads += 1
            yield self.epoch, number


class Stateful(Lines):
    """A stream with a loadable state. Iteration continues from the current position, as in torchtitan's datasets."""

    def __init__(self, count: int) -> None:
        super().__init__(count)
        self.next = 0

    def __iter__(self) -> Iterator[tuple[int, int]]:
        while self.next < self.count:
            self.next += 1
            self.reads += 1
            yield self.epoch, self.next - 1
        self.next = 0

    def state_dict(self) -> dict[str, int]:
        return {"next": self.next}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.next = state["next"]


class Continued(Stateful):
    """Restarts at each iteration, except after a load. Then it continues from the loaded position, even at the end."""

    def __init__(self, count: int) -> None:
        super().__init__(count)
        self.loaded = False

    def __iter__(self) -> Iterator[tuple[int, int]]:
        if not self.loaded:
            self.next = 0
        self.loaded = False
        while self.next < self.count:
            self.next += 1
            yield self.epoch, self.next - 1

    def load_state_dict(self, state: dict[str, int]) -> None:
        super().load_state_dict(state)
        self.loaded = True


plans = st.lists(
    st.one_of(
        st.tuples(st.just("step"), st.sets(st.integers(0, 2)), st.just(False)),
        st.tuples(st.just("kill"), st.integers(0, 2), st.booleans()),
    ),
    max_size=25,
)


@settings(max_examples=30)
@given(
    st.lists(st.integers(1, 12), min_size=1, max_size=3),
    st.integers(1, 3),
    st.sampled_from([None, 2]),
    st.sampled_from([Lines, Stateful, Continued]),
    st.integers(1, 4),
    st.booleans(),
    plans,
)
def test_every_batch_is_committed_once(
    lengths: list[int],
    epochs: int,
    accumulate: int | None,
    kind: type[Lines],
    note_every: int,
    keeps_notes: bool,
    plan: list[Any],
) -> None:
    groups = len(lengths)
    notes: dict[int, dict[str, Any]] = {}

    def make(manager: FakeManager, group: int) -> CommittedStream:
        data = CommittedStream(
            manager,
            kind(lengths[group]),
            epochs=epochs,
            accumulate=accumulate,
            groups=groups,
            note_every=note_every,
        )
        if group in notes:
            data.load_state_dict(notes[group])
        return data

    world = World(groups, make)
    for what, who, flag in plan:
        if len(world.ended) == groups:
            break
        if what == "step":
            world.step(refused=who)
            if keeps_notes:
                notes.update({group: world.data[group].state_dict() for group in range(groups)})
        else:
            world.start(who % groups)
            world.step(late={who % groups} if flag else frozenset())  # type: ignore[arg-type]
    world.finish()
    trained: Counter[Any] = Counter()
    for group, draw in world.trained:
        trained.update((group, *batch) for batch in (draw if accumulate else [draw]))
    assert trained == Counter(
        (group, epoch, number)
        for group, length in enumerate(lengths)
        for epoch in range(epochs)
        for number in range(length)
    )


@pytest.mark.parametrize(("kind", "expected"), [(Lines, 82), (Stateful, 34)])
def test_a_saved_position_avoids_rereading(kind: type[Lines], expected: int) -> None:
    positions: dict[str, int] = {}
    manager = FakeManager(0, positions, True)
    data = CommittedStream(manager, kind(100), groups=1)
    for _ in range(80):
        next(data)
        positions.update(data.positions())
        data.step_ended()
    note = data.state_dict()
    later = kind(100)
    again = CommittedStream(FakeManager(0, positions, True), later, groups=1)
    again.load_state_dict(note)
    assert next(again) == (0, 80)
    assert later.reads == expected, "32 are checked, and one is read ahead"


def test_a_saved_state_is_not_affected_by_later_mutation() -> None:
    class Aliasing(Stateful):
        def __init__(self, count: int) -> None:
            super().__init__(count)
            self.live = {"next": 0}

        def state_dict(self) -> dict[str, int]:
            self.live["next"] = self.next
            return self.live

    positions: dict[str, int] = {}
    data = CommittedStream(FakeManager(0, positions, True), Aliasing(99), groups=1)
    for _ in range(50):
        next(data)
        positions.update(data.positions())
        data.step_ended()
    note = data.state_dict()
    next(data)
    assert note["position"] == 16 and note["state"] == {"next": 16}


def test_data_that_cannot_be_iterated_again_is_named() -> None:
    once = iter([1, 2])
    positions: dict[str, int] = {}
    data = CommittedStream(FakeManager(0, positions, True), once, epochs=2, groups=1)
    with pytest.raises(ValueError, match="cannot be iterated again"):
        for _ in range(3):
            next(data)
            positions.update(data.positions())
            data.step_ended()


@pytest.mark.parametrize(
    ("arguments", "sentence"), [({"epochs": 0}, "epochs is 0"), ({"note_every": 0}, "note_every is 0")]
)
def test_wrong_arguments_are_named(arguments: dict[str, int], sentence: str) -> None:
    with pytest.raises(ValueError, match=sentence):
        CommittedStream(FakeManager(0, {}, True), Lines(3), groups=1, **arguments)  # type: ignore[arg-type]
