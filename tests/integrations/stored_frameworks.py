"""Writes a release's checkpoints under each framework, with that release's own continuation as the oracle.

    PYTHONPATH=CHECKOUT:tests python tests/integrations/stored_frameworks.py tests/compat/fixtures/RELEASE

Run it with the oldest supported frameworks, because those need not read the files of newer ones. The tests run the same
jobs with today's code. Paths are relative, so that no checkpoint names the folder in which it was written.
"""

import json
import os
import random
import sys
from functools import partial
from pathlib import Path
from unittest import mock

import accelerate
import lightning
import torch
import transformers
from compat.stored_state import lone_manager, pack
from lightning.pytorch.callbacks import ModelCheckpoint
from support.ports import free_port
from torch.utils.data import DataLoader, IterableDataset

from torchft_plus.integrations.accelerate import Accelerator
from torchft_plus.integrations.fabric import FaultTolerantStrategy as FabricStrategy
from torchft_plus.integrations.lightning import FaultTolerantStrategy
from torchft_plus.integrations.transformers import Trainer

DATA = [{"number": number} for number in range(8)]
BATCH, EPOCHS, STEPS, SAVED_STEP = 2, 3, 12, 7


class RandomStream(IterableDataset):
    def __iter__(self):
        return ({"number": random.randrange(100)} for _ in DATA)


def make_loader(is_stream):
    return DataLoader(RandomStream(), BATCH) if is_stream else DataLoader(DATA, BATCH, shuffle=True)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer, self.samples = torch.nn.Linear(3, 1), []

    def forward(self, number):
        self.samples += number.tolist()
        return {"loss": self.layer((number[:, None] * torch.arange(1.0, 4.0)).sin()).sub(1).square().mean()}

    def training_step(self, batch):
        return self(**batch)["loss"]

    def optimizer_and_scheduler(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.05)
        return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)

    def configure_optimizers(self):
        optimizer, scheduler = self.optimizer_and_scheduler()
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def with_trainer(manager, model, save):
    class SaveOnce(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            control.should_save = save and state.global_step == SAVED_STEP

    arguments = transformers.TrainingArguments(
        "trainer", use_cpu=True, num_train_epochs=EPOCHS, per_device_train_batch_size=BATCH, disable_tqdm=True
    )
    trainer = Trainer(
        model,
        arguments,
        train_dataset=DATA,
        optimizers=model.optimizer_and_scheduler(),
        callbacks=[SaveOnce()],
        manager=manager,
    )
    trainer.train(resume_from_checkpoint=not save)
    return trainer.state.global_step


def with_accelerate(manager, model, save, is_stream=False):
    folder = "accelerate_stream" if is_stream else "accelerate"
    accelerator = Accelerator(cpu=True, manager=manager, batch="wait" if is_stream else None)
    model, optimizer, scheduler, loader = accelerator.prepare(
        model, *model.optimizer_and_scheduler(), make_loader(is_stream)
    )
    if not save:
        accelerator.load_state(folder)
    for _ in loader.epochs(EPOCHS):
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            if save and accelerator.completed_steps == SAVED_STEP:
                accelerator.save_state(folder)
    accelerator.end_training()
    return accelerator.completed_steps


def with_lightning(manager, model, save, is_stream=False):
    folder = "lightning_stream" if is_stream else "lightning"
    saver = ModelCheckpoint(filename="saved", every_n_train_steps=SAVED_STEP)
    saver.dirpath = folder  # The constructor would make it absolute.
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=1,
        strategy=FaultTolerantStrategy(manager=manager),
        max_epochs=EPOCHS,
        callbacks=[saver],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model, make_loader(is_stream), ckpt_path=None if save else f"{folder}/saved.ckpt")
    return trainer.global_step


def with_logger(manager, model, save):
    """Only the note beside the logger's versions leads the second launch to the checkpoint."""

    class WithoutAbsolutePaths(ModelCheckpoint):
        def on_save_checkpoint(self, trainer, module, checkpoint):
            checkpoint["callbacks"] = {}

    saver = WithoutAbsolutePaths(every_n_train_steps=SAVED_STEP, filename="last")
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=1,
        strategy=FaultTolerantStrategy(manager=manager),
        max_epochs=EPOCHS,
        callbacks=[saver],
        logger=lightning.pytorch.loggers.CSVLogger("logger"),
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    with mock.patch("sys.argv", ["train.py", "--seed=0"]):
        trainer.fit(model, DataLoader(DATA, BATCH, shuffle=True), ckpt_path="last")
    return trainer.global_step


def with_fabric(manager, model, save):
    fabric = lightning.Fabric(accelerator="cpu", devices=1, strategy=FabricStrategy(manager=manager))
    fabric.launch()
    optimizer, scheduler = model.optimizer_and_scheduler()
    model, optimizer = fabric.setup(model, optimizer)
    loader = fabric.setup_dataloaders(DataLoader(DATA, BATCH, shuffle=True))
    state = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    if not save:
        fabric.load("fabric.ckpt", state)
    for _ in loader.epochs(EPOCHS):
        for batch in loader:
            fabric.backward(model(**batch)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            if save and fabric.strategy.completed_steps == SAVED_STEP:
                fabric.save("fabric.ckpt", state)
    fabric.strategy.end_training()
    return fabric.strategy.completed_steps


FRAMEWORKS = {
    "trainer": with_trainer,
    "accelerate": with_accelerate,
    "lightning": with_lightning,
    "logger": with_logger,
    "fabric": with_fabric,
    # These have rank 0's first generators, and the mark of a pass that began before the hooks.
    "accelerate_stream": partial(with_accelerate, is_stream=True),
    "lightning_stream": partial(with_lightning, is_stream=True),
}
FIRST_RELEASE = {"logger": "0.5.0", "accelerate_stream": "0.6.0", "lightning_stream": "0.6.0"}
"""For the jobs that 0.3.0 has not stored."""


def train(name, save=False):
    """Train in the current folder, from the start if ``save`` and otherwise from the checkpoint. Return what is observed."""
    variables = {"NUM_REPLICA_GROUPS": "1"}
    if name in ("lightning", "lightning_stream", "logger", "fabric"):
        variables |= {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
        variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    try:
        with mock.patch.dict(os.environ, variables), lone_manager() as manager:
            lightning.seed_everything(0, verbose=False)
            steps = FRAMEWORKS[name](manager, model := Model(), save)
            weights = torch.cat([one.detach().flatten() for one in model.parameters()]).tolist()
            return {
                "steps": steps,
                "batches": manager.batches_committed(),
                "samples": model.samples,
                "weights": weights,
            }
    finally:
        accelerate.state.AcceleratorState._reset_state(True)
        accelerate.state.GradientState._reset_state()
        if torch.distributed.is_initialized():
            torch.distributed.destroy_process_group()


def write_checkpoints():
    expected = {}
    for name in FRAMEWORKS:
        undisturbed = train(name, save=True)
        expected[name] = train(name)
        assert expected[name] == undisturbed | {"samples": undisturbed["samples"][SAVED_STEP * BATCH :]}, name
    Path("expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    pack(Path(sys.argv[1]).resolve() / "frameworks.tar.xz", write_checkpoints)
