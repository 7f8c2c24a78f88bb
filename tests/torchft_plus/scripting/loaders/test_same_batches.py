"""Identical data on all virtual ranks reaches the verdict, and the advice removes it."""

import json

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from torchft_plus import prepare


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
def test_identical_batches_are_a_reservation(manager, monkeypatch, tmp_path, kind):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    model, loader = prepare(manager, nn.Linear(4, 1), LOADERS[kind], batch="constant")
    for step in loader.steps(5):
        for _ in step:
            model(torch.randn(4)).sum().backward()
    manager.shutdown()
    events = map(json.loads, (tmp_path / "replica_0.0.jsonl").read_text().splitlines())
    found = [event["code"] for event in events if "reservation" in event]
    assert found == ["same_data"] * (kind == "global generator")
