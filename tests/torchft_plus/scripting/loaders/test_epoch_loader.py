"""EpochDataLoader: its batches against torch's, and its loop beside a real Manager."""

import itertools

import pytest
import torch
from support.data_world import Numbers
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, WeightedRandomSampler

from torchft_plus import DataLoopError, EpochDataLoader, UnsupportedLoopError, prepare
from torchft_plus.scripting.loaders.positions.epoch_plan import EpochPlan


@pytest.fixture(autouse=True)
def one_group(monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")


def training(manager):
    model = nn.Linear(1, 1)
    return prepare(manager, model, torch.optim.SGD(model.parameters(), 0.01))


def step(model, optimizer, batch):
    optimizer.zero_grad()
    model(batch.float()[:, None]).sum().backward()
    optimizer.step()
    return batch.tolist()


@pytest.mark.parametrize(("drop_last", "pad"), list(itertools.product([False, True], repeat=2)))
def test_the_plan_splits_like_torch(drop_last, pad):
    for samples, ranks, size in itertools.product([2, 11, 12, 13, 24], [1, 3, 5], [1, 2, 4]):
        plan = EpochPlan(samples, ranks, size, drop_last, pad)
        for rank in range(ranks):
            sampler = DistributedSampler(Numbers(samples), ranks, rank, shuffle=False, drop_last=not pad)
            expected = [
                one.tolist()
                for one in DataLoader(Numbers(samples), size, sampler=sampler, drop_last=drop_last)
            ]
            position = 2 * samples
            for done in range(len(expected)):
                assert list(plan.batches(torch.arange(samples), position, rank)) == expected[done:]
                position = plan.after_batch(position)
            assert plan.batches_left(0) == len(expected)
            assert position == (3 if expected else 2) * samples


@pytest.mark.parametrize("workers", [{}, {"num_workers": 1, "persistent_workers": True}])
def test_a_converted_loader_gives_torchs_batches_despite_a_peek(manager, workers):
    sampler = DistributedSampler(Numbers(23), 3, 1, seed=7)
    theirs = DataLoader(Numbers(23), 3, sampler=sampler, **workers)
    ours = EpochDataLoader.from_loader(manager, theirs, group=1, groups=3, batch="elastic")
    next(iter(ours))
    model, optimizer = training(manager)
    for epoch in ours.epochs(2):
        next(iter(ours))
        sampler.set_epoch(epoch)
        assert [step(model, optimizer, batch) for batch in ours] == [batch.tolist() for batch in theirs]
    assert manager.current_step() == 2 * len(theirs) == 2 * len(ours)


def test_accumulation_ends_a_step_with_the_epoch(manager):
    model, optimizer = training(manager)
    loader = EpochDataLoader(manager, Numbers(5), shuffle=False, accumulate=2)
    seen = []
    for _ in range(2):
        for batch in loader:
            seen.append((loader.batches_done, loader.ends_step))
            model.require_backward_grad_sync = loader.ends_step
            model(batch.float()).sum().backward()
            if model.require_backward_grad_sync:
                optimizer.step()
                optimizer.zero_grad()
    assert seen == [(1, False), (2, True), (3, False), (4, True), (5, True)] * 2
    assert manager.current_step() == 2 * loader.steps_per_epoch == 6


def test_a_batch_that_no_group_trained_on_is_repeated_and_a_break_ends_the_epoch(manager):
    model, optimizer = training(manager)
    loader = EpochDataLoader(manager, Numbers(3), shuffle=False)
    seen = []
    for epoch in loader.epochs(4, start=2):
        for batch in loader:
            if len(seen) == 4:
                manager.report_error(RuntimeError("a bad batch"))
            seen.append((epoch, *step(model, optimizer, batch)))
            if len(seen) == 2:
                break
    assert seen == [(2, 0), (2, 1), (3, 0), (3, 1), (3, 2), (3, 2)]


def test_a_sampler_gives_every_process_the_same_order_and_does_not_advance_the_generator(manager):
    def first_batch(name):
        sampler = WeightedRandomSampler([1.0] * 50, 20)
        loader = EpochDataLoader.from_loader(manager, DataLoader(Numbers(50), 20, sampler=sampler), name=name)
        before = torch.get_rng_state()
        batch = next(iter(loader)).tolist()
        assert torch.equal(before, torch.get_rng_state())
        torch.rand(1)
        return batch

    assert first_batch("a") == first_batch("b")


@pytest.mark.parametrize("mistake", ["undeclared accumulation", "too few", "draw before the update"])
def test_loops_that_would_miscount_are_refused(manager, mistake):
    model, optimizer = training(manager)
    batches = iter(EpochDataLoader(manager, Numbers(8), accumulate=2 if mistake == "too few" else 1))
    model.require_backward_grad_sync = mistake != "undeclared accumulation"
    model(next(batches).float()).sum().backward()
    if mistake == "draw before the update":
        next(batches)
        with pytest.raises(UnsupportedLoopError, match="only after optimizer"):
            optimizer.step()
        return
    with pytest.raises(DataLoopError, match="ends_step"):
        next(batches)


def test_a_resumed_job_continues_with_another_batch_size_but_not_from_epoch_0_or_with_another_seed(manager):
    model, optimizer = training(manager)
    loader = EpochDataLoader(manager, Numbers(10), 4, shuffle=False)
    reseeded = EpochDataLoader(manager, Numbers(10), 4, seed=1)
    manager.load_progress(manager.progress() | {"positions": {"data: all groups, 10 samples, in order": 13}})
    with pytest.raises(DataLoopError, match="starts at epoch 0"):
        next(iter(loader))
    with pytest.raises(ValueError, match="same dataset length and seed"):
        next(iter(reseeded))
    seen = [(epoch, step(model, optimizer, batch)) for epoch in loader.epochs(2) for batch in loader]
    assert seen == [(1, [3, 4, 5, 6]), (1, [7, 8, 9])]


def test_loaders_that_choose_their_own_batches_are_refused(manager):
    class Stream(IterableDataset):
        def __iter__(self):
            yield 0

    for loader in (
        DataLoader(Stream()),
        DataLoader(Numbers(4), None),
        DataLoader(Numbers(4), batch_sampler=[[0]]),
    ):
        with pytest.raises(TypeError, match="CommittedStream"):
            prepare(manager, loader)
    with pytest.raises(ValueError, match="give no batch"):
        EpochDataLoader(manager, Numbers(3), 4, drop_last=True)


def test_the_skipped_batches_of_absent_groups_reach_the_report(manager, monkeypatch):
    events = []
    monkeypatch.setattr(type(manager.events), "emit", lambda _, kind, **fields: events.append((kind, fields)))
    model, optimizer = training(manager)
    for batch in EpochDataLoader(manager, Numbers(12), group=0, groups=3, batch="elastic"):
        step(model, optimizer, batch)
    skipped = [(fields["step"], fields["groups"]) for kind, fields in events if kind == "batches_skipped"]
    assert skipped[:3] == [(1, 2), (2, 2), (3, 2)]
