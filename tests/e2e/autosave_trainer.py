"""A script without any code to save or resume: ``autosave_trainer.py LEARNING_RATE``. The variables are for the test.

It trains a small head on a large frozen layer. ``stock`` computes the same job in one process, with torch alone.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

RANKS, EPOCHS, STEPS_IN_EPOCH, WIDTH = 2, 3, 4, 512
FOLDER = Path(os.environ["NOTES"])


def build(rate):
    torch.manual_seed(int(os.environ.get("SEED", "0")))
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 64)).double()
    model[0].requires_grad_(False)
    optimizer = torch.optim.AdamW(model[2].parameters(), rate)
    return model, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)


def loader_of(rank, ranks):
    inputs = torch.randn(
        2 * RANKS * STEPS_IN_EPOCH, WIDTH, generator=torch.Generator().manual_seed(1)
    ).double()
    data = TensorDataset(inputs)
    return DataLoader(data, 2, sampler=DistributedSampler(data, ranks, rank))


def loss_of(model, batch):
    return (model(batch[0]) - float(os.environ.get("TARGET", "1")) * batch[0][:, :64]).square().mean()


def stock(rate):
    model, optimizer, scheduler = build(rate)
    loaders = [loader_of(rank, RANKS) for rank in range(RANKS)]
    for epoch in range(EPOCHS):
        for loader in loaders:
            loader.sampler.set_epoch(epoch)
        for batches in zip(*loaders, strict=True):
            optimizer.zero_grad()
            (sum(loss_of(model, batch) for batch in batches) / RANKS).backward()
            optimizer.step()
        scheduler.step()
    return model.state_dict()


def disturb(step):
    """Once for each entry of ``AT``, such as "5:SIGUSR1", every rank sends itself the signal within that step."""
    for entry in os.environ.get("AT", "").split():
        mark = FOLDER / f"done {entry} {os.environ['REPLICA_ID']} {os.environ['RANK']}"
        if entry.startswith(f"{step}:") and not mark.exists():
            name = entry.partition(":")[2]
            while name == "SIGKILL" and not list(
                FOLDER.glob(f"autosave/*/step-{step - 1}-*/rank-0.safetensors")
            ):
                time.sleep(0.01)
            mark.touch()
            os.kill(os.getppid() if name == "SIGUSR1" else os.getpid(), signal.Signals[name])


def main(rate):
    import torchft_plus as ft

    manager = ft.Manager()
    inner, optimizer, scheduler = build(rate)
    model, optimizer, loader = ft.prepare(manager, inner, optimizer, loader_of)
    for _ in loader.epochs(EPOCHS):
        for step in loader.steps():
            number = manager.current_step() + 1
            if manager.data_rank() == 0 or "SIGKILL" in os.environ.get("AT", ""):
                disturb(number)
            optimizer.zero_grad()
            for batch in step:
                loss_of(model, batch).backward()
            optimizer.step()
            if os.environ["RANK"] == "0" and os.environ["REPLICA_ID"] == "replica_0":
                with (FOLDER / "steps").open("a") as trace:
                    print(number, file=trace)
            # The launcher needs a moment to pass its signal on, and this run has few steps.
            while manager.data_rank() == 0 and list(FOLDER.glob("done *SIGUSR1*")) and not was_stopped():
                time.sleep(0.01)
        scheduler.step()
    with manager.saving(last=True) as save:
        if save.is_writer:
            torch.save(inner.state_dict(), FOLDER / "final.pt")
    manager.shutdown()
    return int(os.environ.get("STATUS", "0"))


def was_stopped():
    return (
        "AT" not in os.environ
        or '"stopping"' in (Path(os.environ["TORCHFT_PLUS_EVENTS"]) / "launcher.jsonl").read_text()
    )


if __name__ == "__main__":
    sys.exit(main(float(sys.argv[1])))
