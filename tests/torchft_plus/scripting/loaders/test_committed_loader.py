"""Each sample is committed exactly once, whatever is refused, killed, late or uneven."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from support.data_world import FakeManager, Numbers, World

from torchft_plus.data import CommittedDataLoader
from torchft_plus.scripting.loaders.positions.group_samples import GroupSamples

events = st.lists(
    st.one_of(
        st.tuples(st.just("step"), st.sets(st.integers(0, 3)), st.just(frozenset())),
        st.tuples(st.just("kill"), st.integers(0, 3), st.booleans()),
    ),
    max_size=30,
)


def world_of(samples: int, groups: int, **options: Any) -> World:
    return World(
        groups,
        lambda manager, group: CommittedDataLoader(manager, Numbers(samples), groups=groups, **options),
    )


def committed(world: World) -> Counter[int]:
    batches = [batch for _, batch in world.trained]
    flat = [batch for draw in batches for batch in draw] if isinstance(batches[0], list) else batches
    return Counter(torch.cat(flat).tolist())


@settings(max_examples=30)
@given(
    st.integers(4, 60),
    st.integers(1, 4),
    st.integers(1, 9),
    st.integers(1, 3),
    st.sampled_from([None, 1, 3]),
    events,
)
def test_every_sample_of_every_epoch_is_committed_once(
    samples: int, groups: int, batch_size: int, epochs: int, accumulate: int | None, plan: list[Any]
) -> None:
    world = world_of(samples, groups, batch_size=batch_size, epochs=epochs, accumulate=accumulate, seed=3)
    for what, who, flag in plan:
        if len(world.ended) == groups:
            break
        if what == "step":
            world.step(refused=who)
        else:
            world.start(who % groups)
            world.step(late={who % groups} if flag else frozenset())  # type: ignore[arg-type]
    world.finish()
    assert committed(world) == Counter({index: epochs for index in range(samples)})


@settings(max_examples=30)
@given(st.integers(1, 200), st.integers(1, 7), st.integers(0, 5), st.integers(0, 5), st.booleans())
def test_shares_are_deterministic_and_partition_the_data(
    samples: int, groups: int, seed: int, epoch: int, shuffle: bool
) -> None:
    if samples < groups:
        with pytest.raises(ValueError, match="too few"):
            GroupSamples(samples, 0, groups)
        return
    shares = [GroupSamples(samples, group, groups, 1, seed, shuffle) for group in range(groups)]
    indices = [share.indices(epoch).tolist() for share in shares]
    assert indices == [share.indices(epoch).tolist() for share in shares]
    assert sorted(index for part in indices for index in part) == list(range(samples))
    assert [len(part) for part in indices] == [shares[0].size(group) for group in range(groups)]


@settings(max_examples=30)
@given(st.integers(1, 80), st.integers(1, 4), st.integers(1, 9), st.integers(1, 3))
def test_the_ranks_of_a_group_split_each_batch_and_none_is_empty(
    samples: int, ranks: int, batch_size: int, epochs: int
) -> None:
    if samples < ranks:
        return
    share = GroupSamples(samples, 0, 1, ranks, 7)
    parts = list(share.parts(0, batch_size, epochs))
    by_rank = [list(share.batches(0, batch_size, epochs, rank)) for rank in range(ranks)]
    for number, part in enumerate(parts):
        sizes = [len(batches[number]) for batches in by_rank]
        assert min(sizes) >= 1 and max(sizes) - min(sizes) <= 1
        assert sum(sizes) == part.end - part.start
    read = Counter(index for batches in by_rank for batch in batches for index in batch)
    assert read == Counter({index: epochs for index in range(samples)})
    assert [part.end for part in parts if part.ends_epoch] == [samples * n for n in range(1, epochs + 1)]


def test_each_epoch_and_seed_has_its_own_order() -> None:
    orders = [
        tuple(GroupSamples(50, 0, 1, 1, seed).indices(epoch).tolist())
        for seed in range(4)
        for epoch in range(4)
    ]
    assert len(set(orders)) == 16
    assert GroupSamples(5, 0, 1, shuffle=False).indices(3).tolist() == [0, 1, 2, 3, 4]


@pytest.mark.slow
def test_batches_prefetched_by_workers_are_not_counted() -> None:
    world = world_of(64, 1, batch_size=4, epochs=1, num_workers=2, prefetch_factor=4)
    for _ in range(3):
        world.step()
    first = committed(world)
    assert sum(first.values()) == 12 and list(world.committed.values()) == [12]
    world.managers[0].shutdown()
    world.start(0)
    world.step()  # Drawn at position 0 before the state arrived, so it does not count.
    assert committed(world) == first
    world.finish()
    assert committed(world) == Counter(range(64))


@pytest.mark.long
@pytest.mark.timeout(300)  # the worker imports torch
def test_workers_may_be_spawned() -> None:
    world = world_of(8, 1, batch_size=4, epochs=1, num_workers=1, multiprocessing_context="spawn")
    world.finish()
    assert committed(world) == Counter(range(8))


def test_a_refused_batch_is_yielded_again_unmodified() -> None:
    """This holds even if the loop modifies the batch, by popping an entry or adding noise in place."""

    reads: Counter[int] = Counter()

    class Pairs(Numbers):
        def __getitem__(self, index: int) -> Any:
            reads[index] += 1
            return {"input": torch.full((2,), float(index)), "label": index}

    world = World(
        1,
        lambda manager, group: CommittedDataLoader(
            manager, Pairs(8), batch_size=2, shuffle=False, groups=1, epochs=1
        ),
    )
    data = world.data[0]
    for change in ("pop", "replace", "in place"):
        batch = next(data)
        assert batch["label"].tolist() == [0, 1]
        assert batch["input"].tolist() == [[0, 0], [1, 1]]
        if change == "pop":
            del batch["label"]
        elif change == "replace":
            batch["input"] = None
        else:
            batch["input"] += 1
        data.step_ended()  # refused
    assert reads[0] == 1, "it was held"
    assert next(data)["input"].tolist() == [[0, 0], [1, 1]]
    assert reads[0] == 2, "what was changed in place was read again"


def test_a_second_draw_in_one_step_is_refused() -> None:
    data = CommittedDataLoader(FakeManager(0, {}, True), Numbers(8), groups=1)
    next(data)
    with pytest.raises(RuntimeError, match="accumulate=N"):
        next(data)


@pytest.mark.parametrize(
    "other",
    [
        {"groups": 3},
        {"samples": 9},
        {"seed": 1},
        {"shuffle": False},
    ],
)
def test_positions_from_a_different_split_are_refused(other: dict[str, Any]) -> None:
    positions: dict[str, int] = {}
    first = FakeManager(0, positions, True)
    data = CommittedDataLoader(first, Numbers(8), groups=2)
    next(data)
    positions.update(data.positions())
    changed = {"samples": 8, "groups": 2, **other}
    samples = changed.pop("samples")
    second = CommittedDataLoader(FakeManager(0, positions, True), Numbers(samples), **changed)
    with pytest.raises(ValueError, match="split the data in the same way"):
        next(second)
    more = CommittedDataLoader(FakeManager(0, positions, True), Numbers(samples), name="others", **changed)
    next(more)


def test_another_batch_size_resumes_at_the_same_sample() -> None:
    positions: dict[str, int] = {}
    data = CommittedDataLoader(FakeManager(0, positions, True), Numbers(20), 3, shuffle=False, groups=2)
    next(data)
    positions.update(data.positions())
    again = CommittedDataLoader(FakeManager(0, positions, True), Numbers(20), 5, shuffle=False, groups=2)
    assert next(again).tolist() == [6, 8, 10, 12, 14]
    assert again.position == 3 and again.epoch == 0


def test_a_group_that_has_finished_its_share_abstains() -> None:
    world = world_of(9, 2, batch_size=1, epochs=1)  # shares of 5 and 4
    for _ in range(4):
        world.step()
    batch = next(world.data[1])
    assert world.managers[1].followed[0].abstention() is not None
    assert batch.tolist() == world.trained[-1][1].tolist(), "its last batch once more"


@pytest.mark.slow
def test_the_global_generator_is_not_advanced() -> None:
    torch.manual_seed(5)
    expected = torch.rand(3)
    torch.manual_seed(5)
    world = world_of(32, 1, batch_size=4, epochs=2, num_workers=1)
    world.step()
    world.managers[0].shutdown()
    assert torch.equal(torch.rand(3), expected)


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        ({"batch_size": 0}, "batch_size is 0"),
        ({"epochs": 0}, "epochs is 0"),
        ({"accumulate": 0}, "accumulate is 0"),
        ({"groups": 2, "group": 2}, "numbered from 0"),
        ({"ranks": 2, "rank": 2}, "numbered from 0"),
        ({"groups": 9}, "too few"),
    ],
)
def test_wrong_arguments_are_named(arguments: dict[str, Any], sentence: str) -> None:
    with pytest.raises(ValueError, match=sentence):
        CommittedDataLoader(FakeManager(0, {}, True), Numbers(8), **{"groups": 1, **arguments})


@pytest.mark.parametrize("option", ["sampler", "batch_sampler", "drop_last", "in_order"])
def test_options_that_decide_what_is_read_are_refused(option: str) -> None:
    with pytest.raises(TypeError, match=option):
        CommittedDataLoader(FakeManager(0, {}, True), Numbers(8), groups=1, **{option: None})
