"""The plain example of each release since 0.7.0 still trains the model that torch alone computes for it."""

import pytest
import torch
from support import forks
from support.released_examples import run_example
from support.releases import stored_since
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

pytestmark = pytest.mark.timeout(900)

GROUPS = 3
STEPS = 12


def batches_by_loader():
    data = TensorDataset(torch.randn(48_000, 16))
    loaders = [
        DataLoader(data, 32, sampler=DistributedSampler(data, GROUPS, group)) for group in range(GROUPS)
    ]
    for _, *batches in zip(range(STEPS), *loaders, strict=False):
        yield [inputs for [inputs] in batches]


@pytest.mark.parametrize("release", stored_since("0.7.0"))
def test_the_plain_example_trains_as_it_did(release, tmp_path):
    save = 'torch.save(model.state_dict(), f"{manager.replica_id()}.pt")'
    edits = {"STEPS = 2500": f"STEPS = {STEPS}", "manager.shutdown()": f"{save}; manager.shutdown()"}
    run_example(release, "plain_pytorch", "plain_pytorch.toml", tmp_path, edits, forks.PLAIN)
    trained = torch.load(tmp_path / "replica_0.pt")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 256), nn.ReLU(), nn.Linear(256, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    for batches in batches_by_loader():
        inputs = torch.cat(batches)
        optimizer.zero_grad()
        (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean().backward()
        optimizer.step()
    torch.testing.assert_close(trained, model.state_dict(), rtol=0, atol=1e-4)
