"""Groups that each deal out the same stream notice if it is not the same."""

import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from support.data_world import FakeManager
from test_opened_ranks import Halves
from test_run_seed import managers
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from torchft_plus import GracefulExit, SettingsError, prepare
from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all
from torchft_plus.scripting.loaders.copies.rank_loaders import EPOCH
from torchft_plus.scripting.loaders.randomness.stream_generators import get_states
from torchft_plus.scripting.loaders.sources.epoch_source import Reading
from torchft_plus.scripting.loaders.sources.function_source import FunctionSource


@pytest.fixture
def train(monkeypatch, tmp_path):
    """``train(step)`` runs two groups whose streams differ in that step. It returns their errors, updates and reservations."""
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    monkeypatch.setattr("torchft_plus.core.data.randomness.run_seed.script_seed", lambda: 0)

    def run(manager, rows):
        net = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(net.weight)
        optimizer = torch.optim.SGD(net.parameters(), 1.0)
        model, optimizer, loader = prepare(manager, net, optimizer, lambda *_: Halves(DataLoader(rows, 2)))
        try:
            for step in loader.steps(4):
                for batch in step:
                    model(-2.0 * (batch % 2)).sum().backward()
                optimizer.step()
        except SettingsError as error:
            return str(error), net.weight.item()
        except GracefulExit as left:
            return left.code, net.weight.item()
        return None, net.weight.item()

    def train(step):
        other = [98 if row == 2 * step else row for row in range(20)]
        with managers(2) as both, ThreadPoolExecutor(2) as pool:
            results = set(pool.map(run, both, (list(range(20)), other)))
        events = map(json.loads, (tmp_path / "replica_0.0.jsonl").read_text().splitlines())
        return results, [event["reservation"] for event in events if "reservation" in event]

    return train


def test_a_difference_in_the_first_step_is_refused_before_the_update(train):
    [(error, updates)], _ = train(0)
    assert "seed=0" in error and updates == 0


@pytest.mark.policy("groups_data_differs")
def test_a_later_difference_stops_the_run(train):
    assert train(1) == ({(2, 2)}, ["the groups read different batches from the training data (list)"])


def test_equal_streams_pass(train):
    assert train(9) == ({(None, 4)}, [])


class Shuffled(IterableDataset):
    def __iter__(self):
        return iter(random.sample(range(16), 16))


class Augmented(IterableDataset):
    """It first draws after some batches."""

    def __iter__(self):
        return (row + (np.random.randint(999) if row > 7 else 0) for row in range(16))


def read_as_rank(seed, stream, workers):
    """Return the batches of two epochs, and a draw of the script's. For the stock job's rank 0, ``seed`` is None."""
    loader = DataLoader(stream, 2, num_workers=workers)
    with generators_kept():
        seed_all(0)
        first = get_states()
        if seed is not None:
            seed_all(seed)
            manager = FakeManager(0, positions := {}, knows=True)
            source = FunctionSource(manager, lambda *_: Whole(loader), 2, "data", 0, lambda: 0, Reading())
            source.borrow_generators(get_states(), first)
        seen = []
        for epoch in range(2):
            batches = loader if seed is None else (read.batch for read in source.read(0, epoch * EPOCH))
            seen += [batch.tolist() for batch in batches]
            if seed is not None:
                positions.update(source.positions_after(epoch * EPOCH, 8, True))
            random.random()
        return seen, np.random.randint(10**9)


class Whole(Halves):
    def part(self, round, rank, padding):
        return round


@pytest.mark.parametrize(("stream", "workers"), [(Shuffled(), 0), (Augmented(), 0), (Shuffled(), 1)])
def test_a_process_with_another_seed_reads_what_rank_0_reads_in_the_stock_job(stream, workers):
    assert read_as_rank(1, stream, workers)[0] == read_as_rank(None, stream, workers)[0]


def test_a_generator_that_the_stream_does_not_use_stays_the_scripts():
    assert read_as_rank(1, Shuffled(), 0)[1] == np.random.RandomState(1).randint(10**9)


def test_groups_with_different_generators_start_with_those_of_the_first(train, monkeypatch):
    borrowed = []

    def own_states():
        name = threading.current_thread().name
        return get_states() | {"python": random.Random(name).getstate()}

    def borrow(source, own, first):
        borrowed.append((source._reading.home, own["python"], first["python"]))

    monkeypatch.setattr("torchft_plus.scripting.loaders.randomness.first_generators.get_states", own_states)
    monkeypatch.setattr(FunctionSource, "borrow_generators", borrow)
    assert train(9) == ({(None, 4)}, [])
    (_, of_first, for_first), (_, of_second, for_second) = sorted(borrowed)
    assert of_first == for_first == for_second != of_second
