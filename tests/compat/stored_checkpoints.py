"""Writes the files of ``Manager.save_checkpoint`` of a release, with that release's own continuation as the oracle.

    PYTHONPATH=CHECKOUT python tests/compat/stored_checkpoints.py tests/compat/fixtures/RELEASE

A group of one rank has plain tensors, and a group of two has FSDP2's shards. The tests run the same job with today's code.
"""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from stored_state import pack
from torch import nn
from torch.distributed.fsdp import fully_shard

from torchft_plus import EpochDataLoader, LighthouseServer, Manager, prepare

SAVED_STEP = 4


def train(folder, save):
    """Resume from ``folder`` if it has a checkpoint, train to the end, and write observed-RANK.json beside it."""
    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    dist.init_process_group("gloo")
    manager = Manager()
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 2)).double()
    if ranks > 1:
        fully_shard(net, mesh=dist.init_device_mesh("cpu", (ranks,)))
    model, optimizer = prepare(manager, net, torch.optim.AdamW(net.parameters(), 0.05))
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    loader = EpochDataLoader(manager, list(range(12 * ranks)), 4, groups=1)
    found = manager.load_checkpoint(folder)
    first_step, samples = manager.current_step(), []
    for _ in loader.epochs(3):
        for batch in loader:
            optimizer.zero_grad()
            model((batch[:, None] * torch.arange(1.0, 5.0)).double().sin()).sub(1).square().mean().backward()
            optimizer.step()
            scheduler.step()
            samples += batch.tolist()
            if save and manager.current_step() == SAVED_STEP:
                manager.save_checkpoint(folder)
    tensors = [getattr(one, "_local_tensor", one) for one in net.state_dict().values()]
    observed = {
        "first_step": first_step if found else 0,
        "batches": manager.batches_committed(),
        "samples": samples,
        "weights": [value for one in tensors for value in one.flatten().tolist()],
    }
    folder.with_name(f"observed-{rank}.json").write_text(json.dumps(observed))
    manager.shutdown()
    dist.destroy_process_group()


def run_job(folder, ranks, start=subprocess.Popen, save=False):
    """Run ``train`` in a group of ``ranks`` processes, which ``start`` creates. Return what each rank has observed."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        environment = os.environ | {
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(port),
            "WORLD_SIZE": str(ranks),
            "REPLICA_ID": "replica_0",
            "TORCHFT_LIGHTHOUSE": lighthouse.address(),
        }
        command = [sys.executable, __file__, "--save" if save else "--resume", str(folder)]
        processes = [start(command, env=environment | {"RANK": str(rank)}) for rank in range(ranks)]
        try:
            assert [process.wait(110) for process in processes] == [0] * ranks
        finally:
            for process in processes:
                process.kill()
    files = [folder.with_name(f"observed-{rank}.json") for rank in range(ranks)]
    observed = [json.loads(file.read_text()) for file in files]
    for file in files:
        file.unlink()
    return observed


def write_checkpoints():
    expected = {}
    for ranks in (1, 2):
        folder = Path(f"ranks_{ranks}").resolve()
        run_job(folder, ranks, save=True)
        expected[folder.name] = run_job(folder, ranks)
    Path("expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    if sys.argv[1] in ("--save", "--resume"):
        train(Path(sys.argv[2]), sys.argv[1] == "--save")
    else:
        pack(Path(sys.argv[1]).resolve() / "checkpoints.tar.xz", write_checkpoints)
