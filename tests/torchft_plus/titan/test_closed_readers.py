"""Worker processes end when their reader is no longer needed, without a garbage collection."""

import gc
import multiprocessing
from types import SimpleNamespace

import pytest
import torch
from support.data_world import Numbers
from torch import nn
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from torchft_plus import CommittedDataLoader, CommittedStream, prepare
from torchft_plus.titan.training.constant_batch import VirtualGroupReaders
from torchft_plus.titan.training.data import GroupPlace, VirtualGroup
from torchft_plus.titan.training.loaders import VirtualGroupLoaders
from torchft_plus.titan.training.reader import VirtualGroupReader

PERSISTENT = {"num_workers": 1, "persistent_workers": True}
either_kind = pytest.mark.parametrize(
    "options", [PERSISTENT, {"num_workers": 1}], ids=["persistent", "per pass"]
)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(8))


@pytest.fixture
def workers(monkeypatch):
    """Return a function that returns the live workers. All their iterators stay referenced, as in a cycle."""
    before, iterators = set(multiprocessing.active_children()), []

    def keeping(make):
        return lambda loader: iterators.append(make(loader)) or iterators[-1]

    for kind in (DataLoader, StatefulDataLoader):
        monkeypatch.setattr(kind, "_get_iterator", keeping(kind._get_iterator))
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    gc.disable()
    yield lambda: set(multiprocessing.active_children()) - before
    for iterator in iterators:
        iterator._shutdown_workers()
    gc.enable()


def training(manager, data):
    """Return the loader, and a function that trains up to a step."""
    net = nn.Linear(1, 1)
    model, optimizer, loader = prepare(
        manager, net, torch.optim.SGD(net.parameters(), 0.01), data, batch="constant"
    )

    def train(stop):
        for step in loader.steps(stop):
            for batch in step:
                model(batch.float()[:, None]).mean().backward()
            optimizer.step()

    return loader, train


@pytest.mark.variants(ci=2)
@pytest.mark.slow
@pytest.mark.each_row_once
@either_kind
@pytest.mark.parametrize("kind", ["split", "function", "stream"])
def test_each_virtual_rank_has_workers_until_it_is_handed_back(manager, workers, kind, options):
    def build(rank, ranks):
        return DataLoader(Stream() if kind == "stream" else Numbers(8), 2, **options)

    loader, train = training(manager, DataLoader(Numbers(16), 2, **options) if kind == "split" else build)
    train(1)
    first = workers()
    train(5)
    assert loader.epoch == 1 and len(workers()) == 2
    assert (workers() == first) == (options is PERSISTENT)
    loader._data.keep([0])
    assert len(workers()) == 1
    loader._open(0, 0)
    assert len(workers()) == 1
    manager.shutdown()
    assert not workers()


@pytest.mark.slow
@either_kind
def test_a_committed_loader_is_closed_with_its_manager(manager, workers, options):
    next(CommittedDataLoader(manager, Numbers(64), 2, **options))
    assert len(workers()) == 1
    manager.shutdown()
    assert not workers()


@pytest.mark.variants(ci=1)
@pytest.mark.slow
@either_kind
def test_a_committed_stream_ends_only_the_workers_of_its_pass(manager, workers, options):
    own = DataLoader(Stream(), 2, **options)
    next(CommittedStream(manager, own))
    manager.shutdown()
    assert len(workers()) == (options is PERSISTENT) and len(list(own)) == 4


def test_a_generator_of_the_script_stays_open(manager, workers):
    own = (torch.tensor([number]) for number in range(8))
    next(CommittedStream(manager, own))
    manager.shutdown()
    assert list(own)[-1] == 7


@pytest.mark.slow
def test_loaders_that_the_script_keeps_stay_usable_with_the_workers_that_it_has_started(manager, workers):
    own = [DataLoader(Stream(), 2, **PERSISTENT) for _ in range(2)]
    next(iter(own[0]))
    started = workers()
    training(manager, lambda rank, ranks: own[rank])[1](1)
    manager.shutdown()
    assert workers() == started and [len(list(loader)) for loader in own] == [4, 4]


@pytest.mark.variants(ci=1)
@pytest.mark.slow
@either_kind
def test_torchtitan_has_workers_only_for_the_shards_that_it_holds(manager, workers, options):
    table = SimpleNamespace(skip_data="", reader_state_every=16, batching=SimpleNamespace(is_constant=True))
    virtual_group = VirtualGroup(1, 2)
    loaders = VirtualGroupLoaders(
        lambda _: StatefulDataLoader(Stream(), 2, **options),
        virtual_group,
        GroupPlace(0, 1, 1),
        stands_in=True,
    )
    context = SimpleNamespace(
        manager=manager,
        joined=None,
        batches_per_step=1,
        plugin=SimpleNamespace(fault_tolerance=table),
        port=SimpleNamespace(
            loader=loaders.own,
            loader_state=lambda loader: loader,
            timed=iter,
            close_loader=lambda loader: None,
            may_reuse_memory=lambda loader: False,
            pipeline_batches=1,
        ),
        virtual_group=virtual_group,
        loaders=loaders,
    )
    own = VirtualGroupReader(context, loaders.own, virtual_group)
    readers = VirtualGroupReaders(context, lambda: 2, own)
    for microbatch, position in (0, 2), (1, 0), (0, 0):
        assert readers.load(microbatch, position, 1)[0][0].tolist() == [2 * position, 2 * position + 1]
    assert len(workers()) == 2
    readers.step_begins([1])
    assert len(workers()) == 1
    readers.close()
    own.stop()
    assert not workers()
