"""Two FSDP2 groups clip their gradients, and torch's NCCL adds in the opposite order in one of them."""

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from fake_cuda.control import Fake
from support.rank_processes import run_ranks
from torch import nn
from torch.distributed.fsdp import fully_shard

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupNCCL

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

RANKS, STEPS, DRAWS = 3, 3, 30


def clip(model):
    """Return the norm that was clipped, and the norm of the gathered gradients in float64."""
    exact = torch.cat([one.grad.full_tensor().flatten() for one in model.parameters()]).cpu().double().norm()
    return nn.utils.clip_grad_norm_(model.parameters(), 0.01).full_tensor().item(), exact.item()


def norms_of_equal_gradients(model, rank):
    generator, norms = torch.Generator().manual_seed(rank), []
    for _ in range(DRAWS):
        for local in (one.grad.to_local() for one in model.parameters()):
            local.copy_(torch.randn(local.shape, generator=generator))
        norms.append(clip(model))
    return norms


def train(process, lighthouse):
    group, rank = divmod(process.rank, RANKS)
    torch.cuda.set_device(device := torch.device("cuda", process.rank))
    Fake()["trainer_sums_reversed"] = group
    between_groups = ProcessGroupNCCL()
    between_groups.backend()
    store = process.store(f"torch {group}")
    dist.init_process_group("nccl", store=store, rank=rank, world_size=RANKS, device_id=device)
    torch.manual_seed(0)
    model = fully_shard(nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 6)).to(device))
    manager = Manager(
        between_groups,
        min_replica_size=2,
        lighthouse_addr=lighthouse,
        replica_id=f"group_{group}",
        rank=rank,
        world_size=RANKS,
        store_addr="127.0.0.1",
        store_port=process.port,
        timeout=timedelta(seconds=120),
    )
    net = DistributedDataParallel(manager, model)
    optimizer = Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1))
    norms = []
    for batch in torch.randn(STEPS, 2 * RANKS, 3, 6)[:, process.rank]:
        optimizer.zero_grad()
        net(batch.to(device)).square().mean().backward()
        norms.append(clip(model))
        optimizer.step()
    norms += norms_of_equal_gradients(model, rank)
    manager.shutdown()
    return norms, norms_of_equal_gradients(model, rank), model[0].weight.full_tensor().tolist()


def test_groups_on_unlike_nodes_clip_by_the_same_norm():
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2, heartbeat_timeout_ms=30_000) as lighthouse:
        results = run_ranks(train, 2 * RANKS, lighthouse.address(), timeout_s=250)
    (norms, stock_norms, weights), (_, other_stock_norms, _) = results[0], results[-1]
    assert stock_norms != other_stock_norms, "without a Manager, the two orders must give different norms"
    for other_norms, _, other_weights in results:
        assert other_norms == norms
        assert other_weights == weights
    assert all(norm == pytest.approx(exact, rel=1e-6) for norm, exact in norms)
