"""A training script as people write it, with what a real one has: it survives kills, and stops and resumes as a whole.

    torchft-plus run configs/train.toml          # again: goes on at the last checkpoint

docs/pytorch.md explains what each part needs: data with workers, autocast and a gradient scaler, accumulation,
clipping, a scheduler, evaluation, checkpoints, a progress bar, early stopping.
"""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
from rich.progress import Progress
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import Dataset

from torchft_plus import (
    CommittedDataLoader,
    DistributedDataParallel,
    Head,
    Manager,
    Optimizer,
    ProcessGroupGloo,
)

SAMPLES, EPOCHS, BATCH_SIZE, ACCUMULATE = 12_000, 3, 32, 2
EVALUATE_EVERY, CHECKPOINT_EVERY, PATIENCE = 25, 20, 8
Example = tuple[torch.Tensor, int]


class Spirals(Dataset[Example]):
    """Points of three noisy spiral arms; each is a pure function of its index."""

    def __init__(self, first: int, count: int) -> None:
        self._first, self._count = first, count

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> Example:
        generator = torch.Generator().manual_seed(self._first + index)
        label, radius = index % 3, float(torch.rand((), generator=generator))
        angle = 5.0 * radius + label * math.tau / 3 + 0.2 * float(torch.randn((), generator=generator))
        return torch.tensor([radius * math.cos(angle), radius * math.sin(angle)]), label


def make_model() -> nn.Module:
    """The same in every group: groups that start with equal parameters copy nothing."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 3))


def make_scheduler(optimizer: torch.optim.Optimizer) -> LambdaLR:
    """Warm-up, then a slow decay."""
    return LambdaLR(optimizer, lambda step: min((step + 1) / 20, 1.0) / math.sqrt(1 + step / 100))


@torch.no_grad()
def evaluate(model: nn.Module, data: Dataset[Example]) -> torch.Tensor:
    """Mean loss over ``data``: float32, no dimensions. Takes the bare model: no step, nothing is averaged."""
    points, labels = zip(*(data[index] for index in range(len(data))), strict=True)  # type: ignore[arg-type]
    model.eval()
    loss = cross_entropy(model(torch.stack(points)), torch.tensor(labels))
    model.train()
    return loss


class EarlyStopping:
    """Stop when the validation loss has not improved for ``PATIENCE`` evaluations.

    Groups must stop after the same step, or the last one would train on alone. So it is fed with the number that the quorum
    has averaged (each group's own may differ in its last bit), and is state that a group that comes back takes over.
    """

    def __init__(self) -> None:
        self.best, self.since = math.inf, 0

    def update(self, loss: float) -> None:
        self.best, self.since = (loss, 0) if loss < self.best else (self.best, self.since + 1)

    def state_dict(self) -> dict[str, float]:
        return {"best": self.best, "since": self.since}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.best, self.since = float(state["best"]), int(state["since"])


class Checkpoints:
    """One file for the whole job, on a disk that all groups see.

    One group writes it, the first of the quorum that holds the state: all others hold the same bits. (On disks of their own
    let each write: the newest counts, and is sent to the others.) It is needed only when all groups are lost at once.
    """

    def __init__(self, manager: Manager, folder: Path, parts: Mapping[str, Any]) -> None:
        self._manager, self._path, self._parts = manager, folder / "checkpoint.pt", parts
        folder.mkdir(parents=True, exist_ok=True)

    def save(self) -> None:
        manager = self._manager
        if manager.participating_rank() != 0:
            return
        head = manager.last_commit()  # the step and the quorum that committed it
        saved = {name: part.state_dict() for name, part in self._parts.items()}
        saved["head"], saved["positions"] = [head.step, head.quorum_id], manager.positions
        # Written aside and renamed: whoever is killed meanwhile leaves the last one whole. Aside under a name of the
        # group's own: another group may be the writer by the time that this one, frozen, goes on.
        new = self._path.with_name(f"{manager.replica_id()}.new")
        with new.open("wb") as file:
            torch.save(saved, file)
            file.flush()
            os.fsync(file.fileno())
        new.replace(self._path)
        manager.disk_saved(head)  # only now: it counts if all groups are lost

    def load(self) -> None:
        if self._path.exists():
            saved = torch.load(self._path, weights_only=True)
            for name, part in self._parts.items():
                part.load_state_dict(saved[name])
            self._manager.restore_commit(Head(*saved["head"]), saved["positions"])


def main() -> None:
    device = "cuda" if torch.cuda.is_available() else "cpu"
    torch.set_num_threads(1)
    manager = Manager(ProcessGroupGloo(), min_replica_size=1, digest_every=1)
    model = make_model().to(device)
    replicated = DistributedDataParallel(manager, model)
    inner = torch.optim.AdamW(model.parameters(), lr=5e-3)
    optimizer = Optimizer(manager, inner)
    scheduler = make_scheduler(inner)
    scaler = torch.amp.GradScaler(device)  # bfloat16 needs none, but scripts have one: then it is state
    stopping = EarlyStopping()

    # What a group that comes back must receive. The optimizer and its scheduler are registered by themselves.
    manager.state.register_module("model", model)
    manager.state.register_values("scaler", scaler.state_dict, scaler.load_state_dict)
    manager.state.register_values("early stopping", stopping.state_dict, stopping.load_state_dict)
    parts = {
        "model": model,
        "optimizer": inner,
        "scheduler": scheduler,
        "scaler": scaler,
        "stopping": stopping,
    }
    checkpoints = Checkpoints(manager, Path(os.environ.get("CHECKPOINTS", "outputs/train")), parts)
    checkpoints.load()
    data = CommittedDataLoader(
        manager, Spirals(0, SAMPLES), BATCH_SIZE, epochs=EPOCHS, accumulate=ACCUMULATE, num_workers=2
    )
    validation_data = Spirals(SAMPLES, 510)
    validation = torch.zeros((), device=device)

    with Progress(disable=not sys.stdout.isatty()) as progress:
        bar = progress.add_task("training", total=EPOCHS * SAMPLES)
        for batches in data:  # one draw is one step; what is not committed is drawn again
            manager.start_quorum()  # the step begins here: what it does follows from its number
            optimizer.zero_grad()

            # Evaluation belongs to the step that follows it: its loss is averaged with the gradients. A joiner takes
            # part, without a say. When it is due follows from the head, which is the same in every group.
            evaluates = manager.current_step() % EVALUATE_EVERY == 0
            if evaluates:
                validation = evaluate(model, validation_data) if manager.is_participating() else validation
                manager.allreduce(validation)

            for number, (points, labels) in enumerate(batches):
                last = number == len(batches) - 1
                with nullcontext() if last else replicated.no_sync():  # the last backward averages and votes
                    with torch.autocast(device, dtype=torch.bfloat16):
                        loss = cross_entropy(replicated(points.to(device)), labels.to(device))
                    scaler.scale(loss / len(batches)).backward()
            if not manager.committed:  # nothing was averaged: the scaler must not look at it
                continue
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)  # of the averages
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()

            step = manager.current_step()
            if evaluates:
                stopping.update(float(validation))  # read after the commit: now it is final
                print(f"step {step}: validation loss {float(validation):.4f}", flush=True)
            if step % CHECKPOINT_EVERY == 0:
                checkpoints.save()
            progress.update(bar, completed=sum(manager.positions.values()))
            if stopping.since >= PATIENCE:
                break
    checkpoints.save()  # the job is done: started again, it ends at once
    manager.shutdown()


if __name__ == "__main__":
    main()
