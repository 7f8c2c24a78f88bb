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
from pathlib import Path
from typing import Any

import torch
from rich.progress import Progress
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, Dataset

import torchft_plus as ft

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
    device = next(model.parameters()).device
    model.eval()
    loss = cross_entropy(model(torch.stack(points).to(device)), torch.tensor(labels, device=device))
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


def main() -> None:
    device = "cuda" if torch.cuda.is_available() else "cpu"
    folder = Path(os.environ.get("CHECKPOINTS", "outputs/train"))
    torch.set_num_threads(1)
    manager = ft.Manager(min_replica_size=1, digest_every=1)
    model = make_model().to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
    scheduler = make_scheduler(optimizer)
    scaler = torch.amp.GradScaler(device)  # bfloat16 does not need one, but float16 does.
    stopping = EarlyStopping()
    loader = DataLoader(Spirals(0, SAMPLES), BATCH_SIZE, shuffle=True, num_workers=2)
    validation_data = Spirals(SAMPLES, 510)

    # A restarted group receives all that is prepared, and checkpoints contain it.
    replicated, optimizer, loader = ft.prepare(manager, model, optimizer, loader, accumulate=ACCUMULATE)
    ft.prepare(manager, scheduler, scaler, stopping)
    manager.load_checkpoint(folder)
    steps = EPOCHS * loader.steps_per_epoch

    with Progress(disable=not sys.stdout.isatty()) as progress:
        bar = progress.add_task("training", total=steps)
        for step in loader.steps(steps) if stopping.since < PATIENCE else ():
            # The validation loss is averaged with the step, so that a group that is catching up gets it too.
            if step.number % EVALUATE_EVERY == 0 and manager.is_participating():
                manager.average_scalars({"validation": evaluate(model, validation_data)})

            for points, labels in step:  # This includes the batches of a group that is down.
                with torch.autocast(device, dtype=torch.bfloat16):
                    loss = cross_entropy(replicated(points.to(device)), labels.to(device))
                scaler.scale(loss / ACCUMULATE).backward()
            if not manager.committed:  # Nothing was averaged, so the scaler must not see the gradients.
                continue
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()

            if (validation := manager.scalar_averages.get("validation")) is not None:
                stopping.update(validation)
                print(f"step {step.number}: validation loss {validation:.4f}", flush=True)
            if manager.current_step() % CHECKPOINT_EVERY == 0:
                manager.save_checkpoint(folder, keep=2)
            progress.update(bar, completed=manager.current_step())
            if stopping.since >= PATIENCE:
                break

    manager.save_checkpoint(folder, keep=2)  # If the job is started again, it ends at once.
    with manager.saving("model", last=True) as save:
        if save.is_writer:
            torch.save(model.state_dict(), folder / "model.pt")
    manager.shutdown()


if __name__ == "__main__":
    main()
