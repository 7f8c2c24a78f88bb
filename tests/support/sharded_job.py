"""Two groups of replicated ranks train through a broken communicator, a NaN and an unfrozen parameter, beside torch's DDP."""

from __future__ import annotations

import copy
from datetime import timedelta

import torch
import torch.distributed as dist
from fake_cuda.control import act_as_rocm
from torch import nn

from lighthouse.server.threaded import LighthouseServer
from support.rank_processes import run_ranks
from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo, ProcessGroupNCCL
from torchft_plus.core.communicators.gloo import GlooCommunicator
from torchft_plus.core.communicators.nccl.communicator import NcclCommunicator

STEPS = 7
BROKEN_STEP, NOT_FINITE_STEP, UNFROZEN_STEP = 3, 4, 5


def train(process, lighthouse, ranks, gpu):
    device = torch.device("cuda", process.rank) if gpu else torch.device("cpu")
    kind = NcclCommunicator if gpu else GlooCommunicator
    if gpu == "rocm":
        act_as_rocm()
    if gpu:
        torch.cuda.set_device(device)
    group, rank = divmod(process.rank, ranks)
    sent, allreduce = [], kind.allreduce
    breaks = []

    def counted(self, tensor, *arguments):
        if self.spec.quorum_id:  # The communicator within a group has none.
            sent.append(tensor.nbytes)
            if breaks and len(sent) == breaks[0]:
                self.abort(f"broken at bucket {breaks.pop()}")
        return allreduce(self, tensor, *arguments)

    kind.allreduce = counted
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 67), nn.Linear(67, 67), nn.Tanh(), nn.Linear(67, 67), nn.Linear(67, 5))
    stock = copy.deepcopy(model.double())
    model.to(device)[0].bias.requires_grad_(False)
    manager = Manager(
        ProcessGroupNCCL() if gpu else ProcessGroupGloo(),
        min_replica_size=2,
        lighthouse_addr=lighthouse,
        replica_id=f"group_{group}",
        rank=rank,
        world_size=ranks,
        store_addr="127.0.0.1",
        store_port=process.port,
        timeout=timedelta(seconds=60),
    )
    manager.set_rank_local([])
    net = DistributedDataParallel(manager, model, bucket_cap_mb=0.01, check_finite=True)
    optimizer = Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
    batches = torch.randn(STEPS, 2 * ranks, 3, 5, dtype=torch.float64)[:, process.rank]
    sizes, forwards, quorums = [], [], []
    model.register_forward_hook(lambda *_: forwards.append(None))
    for step, batch in enumerate(batches):
        sent.clear()
        breaks[:] = [2] if (step, process.rank) == (BROKEN_STEP, 1) else []
        model[0].bias.requires_grad_(step >= UNFROZEN_STEP)
        optimizer.zero_grad()
        factor = torch.nan if (step, process.rank) == (NOT_FINITE_STEP, ranks + 1) else 1
        (factor * net(batch.to(device)).square().mean()).backward()
        optimizer.step()
        sizes.append(sum(sent))
        quorums.append(manager.quorum_id())
    manager.shutdown()

    dist.init_process_group("gloo", store=process.store("torch"), rank=process.rank, world_size=2 * ranks)
    oracle, plain = nn.parallel.DistributedDataParallel(stock), torch.optim.SGD(stock.parameters(), lr=0.1)
    for step, batch in enumerate(batches):
        plain.zero_grad()
        factor = 2 * (group == 0) if step == NOT_FINITE_STEP else 1
        (factor * oracle(batch).square().mean()).backward()
        if step < UNFROZEN_STEP:
            stock[0].bias.grad = None
        plain.step()
    dist.barrier()
    got, expected = (nn.utils.parameters_to_vector(one.parameters()).tolist() for one in (model, stock))
    return got, expected, sizes, len(forwards), quorums


def run(ranks, gpu=""):
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2, heartbeat_timeout_ms=30_000) as lighthouse:
        return run_ranks(train, 2 * ranks, lighthouse.address(), ranks, gpu, timeout_s=150)
