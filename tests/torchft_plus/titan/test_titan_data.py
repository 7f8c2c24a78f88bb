"""Batches are committed once, whatever is refused, restarted or detected late."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from hypothesis import given
from hypothesis import strategies as st

from torchft_plus.titan.training.data import Batch, CommittedBatches, VirtualGroup


class Source:
    """A share of ``length`` numbered batches."""

    def __init__(self, length: int = 10_000) -> None:
        self.length = length
        self.counted = 0

    def load(self, position: int) -> Iterator[Batch]:
        return iter(range(position, self.length))

    def prepare(self, reader: Iterable[Batch]) -> Iterator[Batch]:
        for batch in reader:
            self.counted += 1
            yield batch

    def batches(self) -> CommittedBatches:
        return CommittedBatches(self.load, self.prepare)


steps = st.lists(st.tuples(st.integers(0, 4), st.sampled_from(["commit", "refuse", "seek"])), max_size=40)


@given(steps, st.data())
def test_a_step_starts_at_the_first_batch_that_is_not_committed(
    plan: list[tuple[int, str]], data: st.DataObject
) -> None:
    source = Source()
    batches = source.batches()
    batches.seek(0)
    position = 0
    for count, what in plan:
        if what == "seek":
            position = data.draw(st.integers(0, 50))
            batches.seek(position)
        attempt = batches.step()
        taken = [next(attempt) for _ in range(count)]
        assert taken == list(range(position, position + count))
        assert batches.position == position + count
        assert batches.given == taken
        if what == "commit":
            batches.commit()
            position += count
        assert batches.committed == position


def test_skipped_batches_are_not_counted_and_refused_ones_once() -> None:
    source = Source()
    batches = source.batches()
    batches.seek(100)
    for _ in range(3):
        attempt = batches.step()
        assert [next(attempt), next(attempt)] == [100, 101]
    assert source.counted == 2


def test_prefetched_batches_are_the_ones_of_the_step() -> None:
    batches = Source().batches()
    batches.seek(3)
    assert batches.prefetch(2) == [3, 4]
    assert next(batches.step()) == 3


@given(st.integers(1, 8), st.integers(1, 8))
def test_shares_cover_the_data_once(groups: int, ranks: int) -> None:
    places = [
        VirtualGroup(index, groups).shift(rank, ranks) for index in range(groups) for rank in range(ranks)
    ]
    assert sorted(rank for rank, _ in places) == list(range(groups * ranks))
    assert {size for _, size in places} == {groups * ranks}
