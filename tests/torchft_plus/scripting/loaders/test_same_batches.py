"""Identical data on all virtual ranks reaches the verdict, and the advice removes it."""

import json
from unittest import mock

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from lighthouse.common.policy import Response, response_to
from torchft_plus import prepare
from torchft_plus.scripting.loaders.checks.same_batches import SameBatches


class Windows(IterableDataset):
    def __init__(self, generator):
        self.generator = generator

    def __iter__(self):
        return (torch.randn(4, generator=self.generator) for _ in range(100))


class Opaque:
    __slots__ = ()


LOADERS = {
    "global generator": lambda rank, _: DataLoader(Windows(None)),
    "own generator": lambda rank, _: DataLoader(Windows(torch.Generator().manual_seed(rank))),
    "opaque batches": lambda rank, _: DataLoader(Windows(None), collate_fn=lambda _: Opaque()),
}


@pytest.mark.parametrize("kind", LOADERS)
def test_identical_batches_are_a_suspicion(manager, monkeypatch, tmp_path, kind):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    model, loader = prepare(manager, nn.Linear(4, 1), LOADERS[kind])
    for step in loader.steps(5):
        for _ in step:
            model(torch.randn(4)).sum().backward()
    manager.shutdown()
    events = map(json.loads, (tmp_path / "replica_0.0.jsonl").read_text().splitlines())
    found = [event["code"] for event in events if "reservation" in event]
    assert found == ["same_data"] * (kind == "global generator")


@pytest.mark.policy("same_data")
@pytest.mark.parametrize("ranks_differ", [False, True])
def test_data_that_is_split_only_within_each_group_stops_the_run(ranks_differ):
    job = mock.Mock()
    job.settings.group_rank = 0
    check = SameBatches(job, "data", rank=0)
    for step in range(2):
        offers = [[rank, group, 2 * step + rank * ranks_differ] for rank in range(2) for group in range(2)]
        job.step.notes.offered.return_value = offers
        check.step_committed(mock.Mock(), {})
    [report] = job.differences.report.call_args_list
    assert response_to(report.args[0], ()) is (Response.STOP if ranks_differ else Response.TELL)
