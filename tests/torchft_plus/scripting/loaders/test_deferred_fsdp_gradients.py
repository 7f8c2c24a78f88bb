"""``loader.steps()`` gives the stock result in a loop that defers FSDP2's reduction. One group plays two virtual ranks."""

import copy

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard

from torchft_plus import UnsupportedLoopError, prepare

POINTS = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
DEFERRALS = {
    "sync": lambda net, is_last: net.set_requires_gradient_sync(is_last),
    "never": lambda net, _: net.set_requires_gradient_sync(False),
    "all": lambda net, is_last: (
        net.set_requires_gradient_sync(is_last),
        net.set_is_last_backward(is_last),
        net.set_reshard_after_backward(False),
    ),
}


def batches_of(rank, _):
    """Each step has 16 points, of which each rank gets batches of 2 and of 6."""
    rows = [range(at + a, at + b) for at in range(8 * rank, 48, 16) for a, b in ((0, 2), (2, 8))]
    return torch.utils.data.DataLoader(POINTS, batch_sampler=rows)


@pytest.fixture
def job(manager, monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 1))
    reference, mesh = copy.deepcopy(net), dist.init_device_mesh("cpu", (1,))
    for module in (net[0], net):  # The gathered parameters are copies only if they have another dtype.
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.float64, torch.float32))
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    yield reference, *prepare(manager, net, optimizer, batches_of, batch="constant", accumulate=2)
    manager.shutdown()
    dist.destroy_process_group()


@pytest.mark.parametrize("deferral", DEFERRALS)
def test_deferred_gradients_keep_their_weight(job, deferral):
    reference, model, optimizer, loader = job
    for step in loader.steps():
        for index, batch in enumerate(step):
            step.weigh(len(batch))
            loss = model(batch).square().mean()
            DEFERRALS[deferral](model.module, index % 2 == 1)
            loss.backward()
        optimizer.step()
    stock = torch.optim.SGD(reference.parameters(), 0.1)
    for points in POINTS.split(16):
        stock.zero_grad()
        reference(points).square().mean().backward()
        stock.step()
    found = [parameter.to_local() for parameter in model.parameters()]
    torch.testing.assert_close(found, list(reference.parameters()), rtol=0, atol=1e-6)


if hasattr(FSDPModule, "finalize_backward"):

    def test_a_backward_that_is_not_finalized_is_refused(job):
        _, model, _, loader = job
        model.module.set_manual_backward_finalization(True)
        with pytest.raises(UnsupportedLoopError, match="set_manual_backward_finalization"):
            for batch in next(loader.steps()):
                model(batch).sum().backward()
