"""Data loading with a single real Manager: what steps carry, what is yielded again, and what is refused."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest
import torch
from support.data_world import Numbers
from torch import nn

from torchft_plus import (
    CommittedDataLoader,
    DistributedDataParallel,
    DistributedSampler,
    EpochDataLoader,
    Manager,
    Optimizer,
)
from torchft_plus.core.manager.training.outcome import ManagerError


class Weight(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self, samples: torch.Tensor) -> torch.Tensor:
        return (self.weight * samples).sum()


def wrapped(manager: Manager) -> tuple[nn.Module, Optimizer]:
    model = Weight()
    manager.state.register_module("model", model)
    replicated = DistributedDataParallel(manager, model, check_finite=True)
    return replicated, Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))


def test_an_uncommitted_batch_is_yielded_again_and_a_skipped_one_is_reported(
    manager: Manager, tmp_path: Path
) -> None:
    model, optimizer = wrapped(manager)
    data = CommittedDataLoader(manager, Numbers(10), 2, shuffle=False, groups=1, epochs=1)
    given: list[list[int]] = []
    for draw, samples in enumerate(data):
        given.append(samples.tolist())
        optimizer.zero_grad()
        if draw == 1:
            manager.report_error(RuntimeError("a bad batch"))
        loss = model(samples.float())
        (loss * float("inf") if draw == 3 else loss).backward()
        optimizer.step()
    assert given == [[0, 1], [2, 3], [2, 3], [4, 5], [6, 7], [8, 9]]
    assert Counter(manager.positions.values()) == Counter([10])
    lines = (tmp_path / "replica_0.0.jsonl").read_text().splitlines()
    (told,) = [event for event in map(json.loads, lines) if event["kind"] == "samples_skipped"]
    assert (told["start"], told["end"]) == (4, 6) and told["data"] in manager.positions


@pytest.mark.parametrize(
    ("loader", "starting", "kinds"),
    [
        ("DistributedSampler", "", ["fixed_split"]),
        ("DistributedSampler", "1", ["warning", "own_share"]),
        ("EpochDataLoader", "1", ["fixed_split"]),
    ],
)
def test_the_launcher_learns_of_data_that_cannot_follow_a_scaled_run(
    manager: Manager,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    loader: str,
    starting: str,
    kinds: list[str],
) -> None:
    monkeypatch.setenv("TORCHFT_PLUS_LAUNCHED", "1")
    monkeypatch.setenv("TORCHFT_PLUS_STARTING_GROUPS", starting)
    model, optimizer = wrapped(manager)
    if loader == "DistributedSampler":
        DistributedSampler(Numbers(8), 0, 1)
    else:
        EpochDataLoader(manager, Numbers(8), groups=1)
    optimizer.zero_grad()
    model(torch.ones(1)).backward()
    optimizer.step()
    lines = (tmp_path / "replica_0.0.jsonl").read_text().splitlines()
    mark = "the loader, whose batch is" if loader == "EpochDataLoader" else loader
    assert [json.loads(line)["kind"] for line in lines if mark in line] == kinds


def test_a_batch_that_was_drawn_for_another_position_does_not_count(manager: Manager) -> None:
    """The head and its positions come between the draw and the start of the step, as with a state that arrives late."""
    model, optimizer = wrapped(manager)
    data = CommittedDataLoader(manager, Numbers(8), 2, shuffle=False, groups=1, epochs=1)
    early = next(data)
    (name,) = data.positions()
    manager.restore_commit(manager.last_commit(), {name: 4})
    optimizer.zero_grad()
    model(early.float()).backward()
    optimizer.step()
    assert manager.positions == {name: 4}
    assert [float(weight.detach()) for weight in model.parameters()] == [0.0]
    assert next(data).tolist() == [4, 5]


def test_a_loader_must_be_created_before_training_starts(manager: Manager) -> None:
    wrapped(manager)
    manager.start_quorum()
    with pytest.raises(ManagerError, match="create it before training starts"):
        CommittedDataLoader(manager, Numbers(8), groups=1)


def test_windows_of_many_batches_are_refused(manager: Manager) -> None:
    wrapped(manager)
    CommittedDataLoader(manager, Numbers(8), groups=1)
    manager.use_windows()
    with pytest.raises(ManagerError, match="window needs many"):
        manager.start_quorum()
