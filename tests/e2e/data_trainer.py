"""A loop whose parameters are the ledger of its data: ``model.counts[i]`` is how often sample ``i`` was committed.

The gradient of a batch is -1 at each of its samples, averages are multiplied by the number of contributors again, and SGD
with a learning rate of 1 adds them up. One rank of one replica group.

Environment: what Manager reads, and TRAINER_SAMPLES, TRAINER_EPOCHS, TRAINER_BATCH, TRAINER_ACCUMULATE (0: none),
TRAINER_KIND ("loader" or "stream"), TRAINER_WORKERS, TRAINER_TIMEOUT_MS, TRAINER_RESULTS (a folder: the counts go there at the
end, the one checkpoint of the whole job, and a file "pace" says how long a step takes, in ms), TRAINER_CHECKPOINT_AT (0: never),
TRAINER_SPOILED (a sample whose gradient is not finite in the first epoch; -1: none), TRAINER_FORKS (1: the workers are forked,
which saves each rank a second import of torch).
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import sys
import time
from collections.abc import Iterator
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from lighthouse.common.messages import Head
from torchft_plus import (
    CommittedDataLoader,
    CommittedStream,
    DistributedDataParallel,
    Manager,
    Optimizer,
    ProcessGroupGloo,
)


def setting(name: str, default: int) -> int:
    return int(os.environ.get(f"TRAINER_{name}", default))


SAMPLES, EPOCHS, BATCH = setting("SAMPLES", 100), setting("EPOCHS", 1), setting("BATCH", 4)
RESULTS = Path(os.environ["TRAINER_RESULTS"])


class Numbers(torch.utils.data.Dataset[int]):
    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> int:
        return index


class Stream(IterableDataset[int]):
    """This group's share, in order. With one worker the samples also arrive in order."""

    def __init__(self, group: int, groups: int) -> None:
        self._share = range(group, SAMPLES, groups)

    def __iter__(self) -> Iterator[int]:
        return iter(self._share)


class Counts(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.counts = nn.Parameter(torch.zeros(SAMPLES))

    def forward(self, samples: torch.Tensor) -> torch.Tensor:
        return -self.counts[samples].sum()


def data_of(manager: Manager) -> Any:
    accumulate = setting("ACCUMULATE", 0) or None
    workers = setting("WORKERS", 2)
    if setting("FORKS", 0):
        multiprocessing.set_start_method("fork", force=True)
    if os.environ.get("TRAINER_KIND") == "stream":
        group, groups = int(manager.replica_id()[-1]), int(os.environ["NUM_REPLICA_GROUPS"])
        loader: Any = DataLoader(Stream(group, groups), BATCH, num_workers=min(workers, 1))
        return CommittedStream(manager, loader, epochs=EPOCHS, accumulate=accumulate)
    return CommittedDataLoader(
        manager, Numbers(), BATCH, epochs=EPOCHS, accumulate=accumulate, num_workers=workers
    )


def save(manager: Manager, model: nn.Module, path: Path) -> None:
    head = manager.last_commit()
    new = path.with_name(f"{manager.replica_id()}.new")
    state = {"model": model.state_dict(), "head": [head.step, head.quorum_id], "positions": manager.positions}
    torch.save(state, new)
    new.replace(path)
    manager.disk_saved(head)


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s.%(msecs)03d %(message)s", datefmt="%H:%M:%S")
    torch.set_num_threads(1)
    timeout = timedelta(milliseconds=setting("TIMEOUT_MS", 20_000))
    manager = Manager(ProcessGroupGloo(), min_replica_size=1, timeout=timeout, digest_every=1)
    model = Counts()
    manager.state.register_module("model", model)
    wrapped = DistributedDataParallel(manager, model, check_finite=True)
    optimizer = Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1.0))
    save_at, path = setting("CHECKPOINT_AT", 0), RESULTS / "checkpoint.pt"
    if save_at and path.exists():
        saved = torch.load(path, weights_only=True)
        model.load_state_dict(saved["model"])
        manager.restore_commit(Head(*saved["head"]), saved["positions"])
    data = data_of(manager)
    spoiled = setting("SPOILED", -1)
    for draw in data:
        batches = draw if isinstance(draw, list) else [draw]
        optimizer.zero_grad()
        time.sleep(int((RESULTS / "pace").read_text()) / 1000)  # emulates compute
        for number, samples in enumerate(batches):
            last = number == len(batches) - 1
            with nullcontext() if last else wrapped.no_sync():
                loss = wrapped(samples)
                if spoiled in samples.tolist() and data.epoch == 0:
                    loss = loss * float("inf")
                loss.backward()
        for parameter in model.parameters():
            if parameter.grad is not None:
                parameter.grad.mul_(manager.num_participants())
        optimizer.step()
        if save_at and manager.current_step() == save_at and manager.participating_rank() == 0:
            save(manager, model, path)
    torch.save(
        {"counts": model.counts.detach(), "positions": manager.positions},
        RESULTS / f"{manager.replica_id()}.pt",
    )
    manager.shutdown()


if __name__ == "__main__":
    sys.exit(main())
