"""Trains under a framework with a Manager that the script has created first.

Usage: given_manager.py FOLDER GROUPS FRAMEWORK [--gpu]
"""

import logging
import os
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

STEPS = 4
POINTS = torch.randn(32, 4, generator=torch.Generator().manual_seed(1))
"""One global batch, so the order of the samples does not matter."""


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.linear = nn.Linear(4, 1)

    def forward(self, points):
        return {"loss": self.linear(points).square().mean()}


def expected():
    """Return the weights that one plain process computes."""
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(STEPS):
        optimizer.zero_grad()
        model(POINTS)["loss"].backward()
        optimizer.step()
    return model.state_dict()


def accelerate(manager, model, loader, folder, gpu):
    from torchft_plus.integrations.accelerate import Accelerator

    accelerator = Accelerator(manager=manager, cpu=not gpu)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    for _ in loader.epochs(STEPS):
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
    accelerator.end_training()


def lightning(manager, model, loader, folder, gpu):
    from lightning import LightningModule, Trainer

    from torchft_plus.integrations.lightning import FaultTolerantStrategy

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    Trainer(
        strategy=FaultTolerantStrategy(manager=manager),
        accelerator="gpu" if gpu else "cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        max_epochs=STEPS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    ).fit(Module(), loader)


def transformers(manager, model, loader, folder, gpu):
    from transformers import TrainingArguments

    from torchft_plus.integrations.transformers import Trainer

    arguments = TrainingArguments(
        str(folder / "output"),
        use_cpu=not gpu,
        per_device_train_batch_size=loader.batch_size,
        num_train_epochs=STEPS,
        optim="sgd",
        learning_rate=0.1,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        save_strategy="no",
        report_to="none",
    )
    Trainer(model, arguments, train_dataset=loader.dataset, manager=manager).train()


def main(folder, groups, framework, *flags):
    import torchft_plus as ft

    logging.basicConfig(level=logging.INFO)
    manager = ft.Manager(min_replica_size=int(groups))
    model, gpu = Model(), "--gpu" in flags
    loader = DataLoader([{"points": one} for one in POINTS], len(POINTS) // manager.data_world_size())
    globals()[framework](manager, model, loader, Path(folder), gpu)
    torch.save(model.cpu().state_dict(), Path(folder, f"{manager.data_rank()}.pt"))


if __name__ == "__main__":
    main(*sys.argv[1:])
