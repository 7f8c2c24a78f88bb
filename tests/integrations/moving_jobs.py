"""Trainer and Lightning jobs that save at every step, and record their samples. They run with and without torchft_plus.

As a script, it is one rank of the stock job or of a group. It plays the given jobs, and saves what ``train`` returns.
"""

import json
import os
import random
import sys
from dataclasses import dataclass, field
from pathlib import Path

import lightning
import torch
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from lightning.pytorch.strategies import DDPStrategy
from lightning_recipes import Resumable
from torch.utils.data import DataLoader, IterableDataset, Sampler, WeightedRandomSampler

RANKS, SAMPLES, BATCH = 2, 38, 4
"""An epoch has five batches on each rank. With accumulation it has three steps, of which the last is short."""
_INPUTS = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(0))
DATA = [{"ids": index, "x": x, "labels": x.sin().sum(0, keepdim=True)} for index, x in enumerate(_INPUTS)]


@dataclass(frozen=True)
class Job:
    """``checkpoints`` are those from which it is resumed. ``settings`` are arguments of the framework."""

    framework: str
    checkpoints: tuple[str, ...]
    data: str = "shuffled"
    settings: dict = field(default_factory=dict)
    workers: int = 0
    validates: bool = False
    manual: bool = False


def _trainer(steps, data="shuffled", **settings):
    return Job("trainer", tuple(f"checkpoint-{step}" for step in steps), data, settings)


def _lightning(names, data="shuffled", workers=0, validates=False, manual=False, **settings):
    checkpoints = tuple(f"{name}.ckpt" for name in names.split())
    return Job("lightning", checkpoints, data, settings, workers, validates, manual)


JOBS = {
    "trainer": _trainer([3, 4, 9]),
    "trainer_in_order": _trainer([7], train_sampling_strategy="sequential", gradient_accumulation_steps=1),
    "trainer_stream": _trainer([1, 4], "stream", max_steps=8),
    "trainer_own_sampler": _trainer([4], "own sampler"),
    "trainer_running_generator": _trainer([4], accelerator_config={"use_seedable_sampler": False}),
    "lightning": _lightning("step=3 step=4 epoch=0 epoch=2"),
    "lightning_workers": _lightning("step=4", workers=1),
    "lightning_max_steps": _lightning("step=3 epoch=0", max_steps=8),
    "lightning_validation": _lightning("epoch=0", validates=True, max_steps=8),
    "lightning_saved_in_validation": _lightning(
        "step=7 step=10", validates=True, val_check_interval=1, accumulate_grad_batches=1
    ),
    "lightning_limited": _lightning("step=3", limit_train_batches=4),
    "lightning_running_generator": _lightning("step=4", "weighted"),
    "lightning_stream": _lightning("step=4 epoch=0", "stream"),
    "lightning_stream_max_steps": _lightning("step=5", "stream", max_steps=12, accumulate_grad_batches=1),
    "lightning_stateful": _lightning("step=4", "stateful"),
    "lightning_stateful_stream": _lightning("step=4", "stateful stream"),
    "lightning_manual": _lightning("step=14", manual=True, accumulate_grad_batches=1),
}


class Stream(IterableDataset):
    """Nothing tells it the epoch: its generator runs on."""

    def __init__(self, rank=0, ranks=1):
        self.rank, self.ranks, self.random = rank, ranks, random.Random(0)

    def __iter__(self):
        return iter(self.random.sample(DATA, SAMPLES)[self.rank :: self.ranks])


class Rotation(Sampler):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return SAMPLES

    def __iter__(self):
        return ((index + 7 * self.epoch) % SAMPLES for index in range(SAMPLES))


class Model(lightning.LightningModule):
    def __init__(self, job, width=8):
        super().__init__()
        torch.manual_seed(0)
        self.net = torch.nn.Sequential(torch.nn.Linear(4, width), torch.nn.Tanh(), torch.nn.Linear(width, 1))
        self.job, self.batches = job, set()
        self.steps_done = lambda: self.global_step
        self.automatic_optimization = not job.manual

    def forward(self, ids, x, labels):
        if self.training:
            self.batches.add((self.steps_done(), *ids.tolist()))
        return {"loss": (self.net(x) - labels).square().mean()}

    def training_step(self, batch):
        if self.automatic_optimization:
            return self(**batch)["loss"]
        for _ in range(2):
            self.optimizers().zero_grad()
            self.manual_backward(self(**batch)["loss"])
            self.optimizers().step()
        return None

    def validation_step(self, batch):
        self(**batch)

    def on_train_epoch_end(self):
        if not self.automatic_optimization:
            self.lr_schedulers().step()

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.05, momentum=0.5)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)]

    def train_dataloader(self):
        kind = Resumable if "stateful" in self.job.data else DataLoader
        if "stream" in self.job.data:
            return kind(Stream(self.trainer.global_rank, self.trainer.world_size), BATCH)
        if self.job.data == "weighted":
            generator = torch.Generator().manual_seed(3)
            sampler = WeightedRandomSampler(range(1, SAMPLES + 1), SAMPLES, generator=generator)
            return DataLoader(DATA, BATCH, sampler=sampler)
        start = (
            "fork" if self.job.workers else None
        )  # By default each rank's workers would import torch again.
        return kind(DATA, BATCH, shuffle=True, num_workers=self.job.workers, multiprocessing_context=start)

    def val_dataloader(self):
        return DataLoader(DATA, SAMPLES)


def train(job, folder, checkpoint=None, manager=None, width=8):
    """Run ``job``, as the stock job unless there is a ``manager``. Return its last step, its batches and its weights."""
    model = Model(job, width)
    run = _run_trainer if job.framework == "trainer" else _run_lightning
    run(job, model, str(folder), str(checkpoint) if isinstance(checkpoint, Path) else checkpoint, manager)
    return {"step": model.steps_done(), "batches": model.batches, "weights": dict(model.state_dict())}


def _run_trainer(job, model, folder, checkpoint, manager):
    settings = {"gradient_accumulation_steps": 2, "per_device_train_batch_size": BATCH} | job.settings
    arguments = transformers.TrainingArguments(
        folder,
        use_cpu=True,
        learning_rate=0.02,
        adam_epsilon=0.05,
        save_steps=1,
        disable_tqdm=True,
        **settings,
    )
    data = Stream() if job.data == "stream" else DATA
    if manager is None:
        trainer = transformers.Trainer(model, arguments, train_dataset=data)
    else:
        from torchft_plus.integrations.transformers import Trainer

        trainer = Trainer(model, arguments, train_dataset=data, manager=manager)
    if job.data == "own sampler":
        trainer._get_train_sampler = lambda *_: Rotation()
    model.steps_done = lambda: trainer.state.global_step
    trainer.train(checkpoint)


def _run_lightning(job, model, folder, checkpoint, manager):
    if manager is None:
        strategy = DDPStrategy(cluster_environment=TorchElasticEnvironment())
    else:
        from torchft_plus.integrations.lightning import FaultTolerantStrategy

        strategy = FaultTolerantStrategy(manager)
    lightning.seed_everything(5, verbose=False)
    savers = [
        ModelCheckpoint(folder, "{step}", save_top_k=-1, every_n_train_steps=1),
        ModelCheckpoint(folder, "{epoch}", save_top_k=-1, save_on_train_epoch_end=True),
    ]
    if "val_check_interval" in job.settings:
        savers = [ModelCheckpoint(folder, "{step}", save_top_k=-1, save_on_train_epoch_end=False)]
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy=strategy,
        callbacks=savers,
        logger=False,
        num_sanity_val_steps=0,
        limit_val_batches=int(job.validates),
        enable_progress_bar=False,
        enable_model_summary=False,
        **{"max_epochs": -1 if "max_steps" in job.settings else 3, "accumulate_grad_batches": 2}
        | job.settings,
    )
    trainer.fit(model, ckpt_path=checkpoint)


if __name__ == "__main__":
    options = json.loads(sys.argv[2])
    # As the last owner of the group, DDP could deadlock while it joins gloo's threads.
    torch.distributed.destroy_process_group = lambda group=None: None
    results, manager, rank = {}, None, os.environ["RANK"]
    if not options["stock"]:
        from torchft_plus import Manager

        manager, rank = Manager(), os.environ["REPLICA_ID"].removeprefix("replica_")
    for name, output, checkpoint in options["runs"]:
        results[output] = train(JOBS[name], Path(options["folder"], output), checkpoint, manager)
        torch.distributed.barrier()
    torch.save(results, Path(options["folder"], f"results-{rank}.pt"))
