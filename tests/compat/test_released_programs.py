"""The plain example of every release still trains the model that torch alone computes for it."""

import pytest
import torch
from support import forks
from support.released_examples import example_of, run_example
from support.releases import ALL_COMMITS, IN_CI, long_except, stored_since
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

pytestmark = pytest.mark.timeout(900)

GROUPS = 3
STEPS = 12


def batches_by_step():
    """Yield the batches of all groups for each step, as the examples before 0.3.0 draw them."""
    for step in range(STEPS):
        generators = [torch.Generator().manual_seed(1_000 * step + group) for group in range(GROUPS)]
        yield [torch.randn(32, 16, generator=generator) for generator in generators]


def batches_by_loader():
    data = TensorDataset(torch.randn(48_000, 16))
    loaders = [
        DataLoader(data, 32, sampler=DistributedSampler(data, GROUPS, group)) for group in range(GROUPS)
    ]
    for _, *batches in zip(range(STEPS), *loaders, strict=False):
        yield [inputs for [inputs] in batches]


@pytest.mark.parametrize("release", long_except(IN_CI, ALL_COMMITS))
def test_the_plain_example_trains_as_it_did(release, shared):
    """Releases with the same script and the same run file share one run."""
    example = release, "plain_pytorch", "plain_pytorch.toml"
    save = 'torch.save(model.state_dict(), f"{manager.replica_id()}.pt")'
    edits = {"STEPS = 2500": f"STEPS = {STEPS}", "manager.shutdown()": f"{save}; manager.shutdown()"}

    def train(folder):
        run_example(*example, folder, edits, forks.PLAIN)
        return torch.load(folder / "replica_0.pt")

    trained = shared(example_of(*example), train)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 256), nn.ReLU(), nn.Linear(256, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    for batches in batches_by_loader() if release in stored_since("0.3.0") else batches_by_step():
        inputs = torch.cat(batches)
        optimizer.zero_grad()
        (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean().backward()
        optimizer.step()
    torch.testing.assert_close(trained, model.state_dict(), rtol=0, atol=1e-4)
