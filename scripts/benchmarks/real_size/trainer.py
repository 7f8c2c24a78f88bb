"""One rank of a scale model on the fake CUDA. Its computation is a sleep."""

from __future__ import annotations

import gc
import os
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path

import torch

import torchft_plus as ft
from torchft_plus.core.communicators.nccl.communicator import NcclCommunicator
from torchft_plus.core.state.model import staging
from torchft_plus.core.state.transport.pieces import HttpChannel

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from fake_cuda.control import Fake

from benchmarks.real_size import models


def shrink_buffers() -> None:
    """Scale down the fixed sizes of transfers and copies, in every module that has imported them."""
    for constant, size_bytes in models.FIXED_BYTES.items():
        users = [
            vars(one)
            for name, one in list(sys.modules.items())
            if name.startswith("torchft_plus.core.state.")
        ]
        users = [names for names in users if constant in names]
        if not users:
            raise LookupError(f"torchft_plus.core.state no longer has {constant}: update FIXED_BYTES")
        for names in users:
            names[constant] = size_bytes


def limit_ring(bytes_per_s: int) -> None:
    """Slow each thread's copies from the pinned ring to new pageable memory, which the fake CUDA does not see."""
    copy = staging.copy_on_host

    def slow_copy(targets, sources) -> None:
        copy(targets, sources)
        time.sleep(sum(map(len, sources)) / bytes_per_s)

    staging.copy_on_host = slow_copy


def limit_download(bytes_per_s: int, fake: Fake) -> None:
    """Make all connections of this rank share one link, and count their bytes."""
    receive, link = HttpChannel.receive, threading.Lock()

    def slow_receive(channel, ahead, memory, seen) -> None:
        receive(channel, ahead, memory, seen)
        with link:
            fake["downloaded_bytes"] += (size_bytes := sum(map(len, memory)))
            time.sleep(size_bytes / bytes_per_s)

    HttpChannel.receive = slow_receive


def limit_receiver(bytes_per_s: int, fake: Fake) -> None:
    """Make all senders share the receiver's link, and count their bytes. The fake CUDA charges only each sender's."""
    exchange = NcclCommunicator._exchange

    def slow_exchange(communicator, sends, receives) -> None:
        began_s = time.monotonic()
        exchange(communicator, sends, receives)
        size_bytes = sum(tensor.nbytes for tensor, _ in receives if tensor.dtype == torch.uint8)
        fake["downloaded_bytes"] += size_bytes
        time.sleep(max(0.0, began_s + size_bytes / bytes_per_s - time.monotonic()))

    NcclCommunicator._exchange = slow_exchange


def main() -> None:
    gc.freeze()
    real, fake = models.MODELS[os.environ["TRAINER_MODEL"]], Fake()
    for resource, gb_s in models.FAKE_GB_S.items():
        fake[f"{resource}_bytes_per_s"] = real.scaled_rate(gb_s)
    fake["build_ms"] = round(1000 * models.BUILD_S / real.speed)
    # The fake's memory is not limited, because the allocator's blocks and the digests' buffers cannot be scaled.
    torch.cuda.mem_get_info = lambda device=None: (real.scaled_bytes(real.room_gb), 0)
    limit_download(real.scaled_rate(models.DOWNLOAD_GB_S), fake)
    limit_receiver(real.scaled_rate(models.FAKE_GB_S["network"]), fake)
    limit_ring(real.scaled_rate(models.NEW_PAGES_GB_S))
    torch.cuda.set_device(models.GROUPS.index(os.environ["REPLICA_ID"]))
    torch.manual_seed(0)
    layers = (torch.nn.Linear(models.WIDTH, models.WIDTH, bias=False) for _ in range(models.LAYERS))
    model = torch.nn.Sequential(*layers).cuda()
    manager_class = ft.Manager  # This imports the modules that are patched.
    shrink_buffers()
    manager = manager_class(
        ft.ProcessGroupNCCL(),
        timeout=timedelta(milliseconds=int(os.environ["TRAINER_TIMEOUT_MS"])),
        catch_up_max_mb=real.scaled_bytes(models.CATCH_UP_GB) >> 20,
        build_ahead=True,
    )
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    manager.state.register_module("model", model)
    manager.state.register_optimizer("optimizer", optimizer)

    def load(shard: int, position: int) -> torch.Tensor:
        generator = torch.Generator().manual_seed(1_000_003 * shard + position)
        return torch.randn(2, models.WIDTH, generator=generator)

    def backward(rows: torch.Tensor, tokens: float) -> torch.Tensor:
        end_s = time.monotonic() + real.step_s / real.speed / models.MICRO_BATCHES
        loss = model(rows.cuda()).sum() / tokens
        time.sleep(max(0.0, end_s - time.monotonic()))
        loss.backward()
        return loss

    shards = len(models.GROUPS) * models.MICRO_BATCHES
    batch = ft.ConstantBatch(
        manager, model, shards, load=load, count=lambda all_: sum(map(len, all_)), backward=backward
    )
    while True:
        plan = manager.start_step()
        optimizer.zero_grad()
        if batch.run(plan).applied:
            manager.record_or_step([optimizer], optimizer.step)
        manager.events.emit("fake", downloaded_bytes=fake["downloaded_bytes"])


if __name__ == "__main__":
    main()
