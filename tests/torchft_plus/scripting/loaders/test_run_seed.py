"""The script's seed reaches every batch, and a run keeps the one with which it began."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.data_world import Numbers
from torch import nn
from torch.utils.data import DataLoader

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager, ProcessGroupGloo, prepare
from torchft_plus.core.data.randomness import run_seed
from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all, seed_of
from torchft_plus.integrations.common.job import Job

SEED_POSITION = "#rng seed"


class Noisy(Numbers):
    def __getitem__(self, index):
        return torch.tensor([index, torch.rand(()).item()])


def shuffled(rank, ranks):
    return DataLoader(Noisy(8), 2, shuffle=True)


@pytest.fixture(autouse=True)
def one_group(monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    with generators_kept():
        yield


@contextlib.contextmanager
def managers(count=1):
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=count, expected_replicas=count) as lighthouse:
        place = {"lighthouse_addr": lighthouse.address(), "rank": 0, "world_size": 1, "handle_sigterm": False}
        made = [Manager(ProcessGroupGloo(), replica_id=f"replica_{index}", **place) for index in range(count)]
        yield made
        for manager in made:
            manager.shutdown()


def train(script_seed, stop, data=shuffled, progress=None, in_framework=False, **options):
    """Return the order, the augmentation and the dropout of each batch, and the progress at the end."""
    with managers() as [manager]:
        if in_framework:
            job = Job(manager)
            model = job.wrap_model(nn.Linear(2, 1))
            loader = job.wrap_loader(data(0, 1), data, random_seed=0, default_batch="constant")
        else:
            model, loader = prepare(manager, nn.Linear(2, 1), data, **({"batch": "constant"} | options))
        torch.manual_seed(script_seed)
        if progress is not None:
            manager.load_progress(progress)
        seen = []
        for step in loader.steps(stop):
            for batch in step:
                seen.append((*batch.T.tolist(), torch.rand(()).item()))
                model(batch).sum().backward()
        return seen, manager.progress()


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("options", [{}, {"batch": "wait"}, {"in_framework": True}])
def test_the_order_the_augmentation_and_the_dropout_follow_the_seed_of_the_script(options):
    first, other = (list(zip(*train(seed, 4, **options)[0], strict=True)) for seed in (1, 2))
    assert all(these != those for these, those in zip(first, other, strict=True))


def test_an_elastic_group_follows_its_own_seed_and_shares_none():
    (first, progress), (other, _) = (train(seed, 1, DataLoader(Noisy(8)), batch="elastic") for seed in (1, 2))
    assert first[0][2] != other[0][2] and SEED_POSITION not in progress["positions"]


def test_a_run_keeps_its_seed_in_a_process_that_has_another():
    whole, (beginning, progress) = train(1, 6)[0], train(1, 3)
    assert beginning + train(2, 6, progress=progress)[0] == whole


def test_a_run_of_an_earlier_release_keeps_its_order_and_its_random_numbers():
    whole, progress = train(1, 6, seed=0)[0], train(2, 3, seed=0)[1]
    assert SEED_POSITION not in progress["positions"]
    assert train(3, 6, progress=progress)[0] == whole[3:]
    seed_all(seed_of(0, "load", 0, 0, 0))
    assert whole[0][1] == [torch.rand(()).item() for _ in range(2)]


def test_groups_with_different_seeds_take_that_of_the_first(monkeypatch):
    own = threading.local()
    monkeypatch.setattr(run_seed, "script_seed", lambda: own.seed)
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")

    def run(manager, seed):
        own.seed, net = seed, nn.Linear(1, 1, bias=False)
        nn.init.ones_(net.weight)
        optimizer = torch.optim.SGD(net.parameters(), 0.0)
        model, optimizer, loader = prepare(manager, net, optimizer, DataLoader(Numbers(8)), batch="wait")
        for step in loader.steps(2):
            for batch in step:
                model(batch.float()).sum().backward()
            optimizer.step()
        return manager.positions[SEED_POSITION], loader._setup.seed

    with managers(2) as both, ThreadPoolExecutor(2) as pool:
        assert list(pool.map(run, both, (5, 6))) == [(5, seed_of(0, 5))] * 2
