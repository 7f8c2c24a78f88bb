"""Groups that each deal out the same stream notice if it is not the same."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from test_opened_ranks import Halves
from test_run_seed import managers
from torch import nn
from torch.utils.data import DataLoader

from torchft_plus import SettingsError, prepare


@pytest.fixture
def train(monkeypatch, tmp_path):
    """``train(step)`` runs two groups whose streams differ in that step. It returns their errors, updates and reservations."""
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    monkeypatch.setattr("torchft_plus.data.randomness.run_seed.script_seed", lambda: 0)

    def run(manager, rows):
        net = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(net.weight)
        optimizer = torch.optim.SGD(net.parameters(), 1.0)
        model, optimizer, loader = prepare(
            manager, net, optimizer, lambda *_: Halves(DataLoader(rows, 2)), batch="constant"
        )
        try:
            for step in loader.steps(4):
                for batch in step:
                    model(-2.0 * (batch % 2)).sum().backward()
                optimizer.step()
        except SettingsError as error:
            return str(error), net.weight.item()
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


def test_a_later_difference_is_a_reservation(train):
    assert train(1) == ({(None, 4)}, ["the groups read different batches from the training data (list)"])


def test_equal_streams_pass(train):
    assert train(9) == ({(None, 4)}, [])
