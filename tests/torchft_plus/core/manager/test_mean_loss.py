"""A commit has the job's mean loss, also when one group computes the batches of three."""

import json

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from torchft_plus import prepare

ADDED = {
    "counted": (lambda loss: {"loss": loss, "batches": 1}, {"loss": 66, "batches": 12}),
    "not counted": (lambda loss: {"loss": torch.tensor(loss)}, {"loss": 66}),
    "divided": (lambda loss: {"loss": loss / 4, "batches": 1 / 4}, {"loss": 16.5, "batches": 3}),
}


def losses(manager, folder):
    manager.shutdown()
    events = map(json.loads, (folder / "replica_0.0.jsonl").read_text().splitlines())
    return [event.get("loss") for event in events if event["kind"] == "commit"]


@pytest.mark.parametrize(
    ("way", "options"),
    [*((way, {}) for way in ADDED), ("not counted", {"split_turns": True})],
)
def test_added_losses(manager, tmp_path, way, options):
    added, sums = ADDED[way]
    net = nn.Linear(1, 1)
    data = DataLoader(torch.arange(12.0)[:, None])
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    model, optimizer, loader = prepare(
        manager, net, optimizer, data, batch="constant", virtual_groups=3, accumulate=4, **options
    )
    for step in loader.steps(1):
        for batch in step:
            model(batch).mean().backward()
            step.add(**added(batch.item()))
        assert step.sums == step.outcome.scalars == sums
        optimizer.step()
    assert losses(manager, tmp_path) == [5.5]


def test_the_managers_own_calls(manager, tmp_path):
    for averaged, summed in (((1, 2, 6), {}), ((), {"loss": 5}), ((), {"loss": 8, "batches": 4}), ((), {})):
        manager.start_step()
        for loss in averaged:
            manager.average_scalars({"loss": loss})
        assert manager.finish_step(summed).scalars == summed
    assert losses(manager, tmp_path) == [3, 5, 2, None]
