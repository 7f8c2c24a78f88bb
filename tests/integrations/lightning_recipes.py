"""Lightning scripts with different training data, which run under Lightning's DDP and under torchft_plus.

As a script, it trains the named ones under DDP, and saves what ``result_of`` returns.
"""

import itertools
import json
import os
import sys
from pathlib import Path

import lightning
import torch
import torch.distributed as dist
from lightning.pytorch.loggers import Logger
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.utils.checkpoint import checkpoint as recomputed
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    TensorDataset,
    WeightedRandomSampler,
    random_split,
)

_generator = torch.Generator().manual_seed(0)
POINTS = TensorDataset(torch.randn(53, 4, generator=_generator), torch.randn(53, 1, generator=_generator))


class Stream(IterableDataset):
    def __init__(self, rank, ranks):
        self.indices = range(rank, 51, ranks)

    def __iter__(self):
        return (POINTS[index] for index in self.indices)


class Resumable(DataLoader):
    """Has the methods of torchdata's ``StatefulDataLoader``."""

    start = done = 0

    def __iter__(self):
        self.done, self.start = self.start, 0
        for batch in itertools.islice(super().__iter__(), self.done, None):
            self.done += 1
            yield batch

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.start = self.done = state["done"]


class Shifted(TensorDataset):
    """Its epoch is set by the script, to another number than the trainer's."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __getitem__(self, index):
        inputs, target = super().__getitem__(index)
        return inputs + self.epoch / 10, target


class Sorted(BatchSampler):
    """Sorts its rank's samples into batches, as length buckets do."""

    def __iter__(self):
        return iter(BatchSampler(sorted(self.sampler), self.batch_size, False))


class Halves(DistributedSampler):
    """Takes its rank from the default process group, and gives it a consecutive part."""

    def __iter__(self):
        return (
            index % 53 for index in range(self.rank * self.num_samples, (self.rank + 1) * self.num_samples)
        )


class Rows(Logger):
    name, version = "rows", 0

    def __init__(self):
        super().__init__()
        self.rows = []

    def log_hyperparams(self, *args, **kwargs):
        pass

    def log_metrics(self, metrics, step=None):
        self.rows.append({"step": step, **metrics})


class Module(lightning.LightningModule):
    def __init__(self, make_loader):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))
        self.make_loader, self.batch_ends = make_loader, 0

    def train_dataloader(self):
        return self.make_loader(self)

    def val_dataloader(self):
        return DataLoader(POINTS, 64)

    def training_step(self, batch, batch_idx):
        inputs = batch[0].expand(2, -1) if len(batch[0]) == 1 else batch[0]
        loss = (self.net(inputs) - batch[1]).square().mean() * (1 + batch_idx / 10)
        self.log("first_rank", loss, on_epoch=True)
        self.log("mean", loss, on_epoch=True, sync_dist=True)
        for reduction in ("sum", "max"):
            self.log(reduction, loss, on_epoch=True, sync_dist=True, reduce_fx=reduction)
        return loss

    def on_train_batch_end(self, *_):
        assert "mean_step" in self.trainer.callback_metrics
        self.batch_ends += 1

    def validation_step(self, batch):
        self.log("validated_after", float(self.batch_ends))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)]


class ByRank(Module):
    """Uses its rank in the batch transfer, in the forward, and in a part of it that the backward repeats."""

    def on_after_batch_transfer(self, batch, dataloader_idx):
        return [batch[0] + self.global_rank / 10, batch[1]] if self.training else batch

    def scaled(self, loss):
        return (loss * (1 + self.global_rank) / 4).square()

    def training_step(self, batch, batch_idx):
        generator = torch.Generator().manual_seed(100 * self.global_step + self.trainer.global_rank)
        noisy = batch[1] + torch.randn(batch[1].shape, generator=generator)
        loss = super().training_step((batch[0], noisy), batch_idx)
        return recomputed(self.scaled, loss * (2 if self.global_rank == 1 else 1), use_reentrant=False)


class Curriculum(Module):
    def on_train_epoch_start(self):
        self.trainer.train_dataloader.dataset.set_epoch(3 * self.current_epoch + 1)


class OneCycle(Module):
    """Asks for the number of steps, which makes Lightning set the data up before there is an optimizer."""

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.OneCycleLR(
            optimizer, 0.1, self.trainer.estimated_stepping_batches
        )
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Rotating(Stream):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return (POINTS[(index + 5 * self.epoch) % 53] for index in self.indices)


class Wrapping(IterableDataset):
    def __init__(self, module):
        self.dataset = Rotating(module.trainer.global_rank, module.trainer.world_size)

    def advance_to(self, epoch):
        self.dataset.set_epoch(epoch)

    def __iter__(self):
        return iter(self.dataset)


class Advancing(Module):
    def on_train_epoch_start(self):
        self.trainer.train_dataloader.dataset.advance_to(self.current_epoch)


class Scaling(Module):
    def on_train_batch_start(self, batch, batch_idx):
        batch[1].mul_(2)


class Momentum(Module):
    """Updates a teacher within ``training_step``, as self-supervised recipes do."""

    def __init__(self, make_loader):
        super().__init__(make_loader)
        self.teacher = nn.Linear(4, 8, bias=False).requires_grad_(False)
        self.teacher.load_state_dict(self.net[0].state_dict())

    def training_step(self, batch, batch_idx):
        self.teacher.weight.data = 0.5 * self.teacher.weight.data + 0.5 * self.net[0].weight.data
        return (
            super().training_step(batch, batch_idx) + (self.net[0](batch[0]) * self.teacher(batch[0])).mean()
        )


def shuffled(_):
    return DataLoader(POINTS, 4, shuffle=True)


def weighted(_):
    generator = torch.Generator().manual_seed(3)
    sampler = WeightedRandomSampler(torch.arange(1.0, 54), 48, generator=generator)
    return DataLoader(POINTS, 4, sampler=sampler, generator=generator)


def stream(module, kind=DataLoader):
    return kind(Stream(module.trainer.global_rank, module.trainer.world_size), 4)


def by_world_size(module):
    return DataLoader(random_split(POINTS, [48, 5])[0], 12 // module.trainer.world_size)


RECIPES = {
    "shuffled": (Module, shuffled, {}),
    "weighted": (Module, weighted, {}),
    "batch_sampler": (Module, lambda _: DataLoader(POINTS, batch_sampler=Sorted(range(53), 4, False)), {}),
    "given_sampler": (Module, None, {}),
    "sampler_of_the_process_group": (Module, lambda _: DataLoader(POINTS, 4, sampler=Halves(POINTS)), {}),
    "batch_size_by_world_size": (Module, by_world_size, {}),
    "limited": (Module, shuffled, {"limit_train_batches": 4, "val_check_interval": 2}),
    "stream": (Module, stream, {}),
    "stream_of_whole_steps": (Module, stream, {"accumulate_grad_batches": 1}),
    "limited_stream": (Module, stream, {"limit_train_batches": 2}),
    "stateful_stream": (Module, lambda module: stream(module, Resumable), {}),
    "stream_of_the_process_group": (
        Module,
        lambda _: DataLoader(Stream(dist.get_rank(), dist.get_world_size()), 4),
        {},
    ),
    "epoch_set_by_a_hook": (Curriculum, lambda _: DataLoader(Shifted(*POINTS.tensors), 4), {}),
    "batch_changed_by_a_hook": (Scaling, shuffled, {}),
    "one_cycle": (OneCycle, shuffled, {}),
    "wrapped_stream": (Module, lambda module: DataLoader(Wrapping(module), 4), {}),
    "wrapped_stream_that_advances": (Advancing, lambda module: DataLoader(Wrapping(module), 4), {}),
    "teacher": (Momentum, shuffled, {}),
    "patched_by_rank": (ByRank, shuffled, {}),
    "patched_unsplit": (ByRank, lambda _: DataLoader(POINTS, 9), {"use_distributed_sampler": False}),
    "patched_unsplit_stream": (Module, lambda _: DataLoader(Stream(0, 2), 5), {"max_epochs": 1}),
}


def train(name, strategy, checkpoint=None, **options):
    """Return the trainer after it has run a recipe."""
    kind, make_loader, own = RECIPES[name]
    lightning.seed_everything(5, verbose=False)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy=strategy,
        logger=Rows(),
        log_every_n_steps=1,
        num_sanity_val_steps=0,
        enable_progress_bar=False,
        enable_model_summary=False,
        **{
            "max_epochs": 3,
            "gradient_clip_val": 1.0,
            "accumulate_grad_batches": 2,
            "enable_checkpointing": False,
        }
        | own
        | options,
    )
    place = int(os.environ["WORLD_SIZE"]), int(os.environ["RANK"])
    given = None if make_loader else DataLoader(POINTS, 4, sampler=DistributedSampler(POINTS, *place, seed=9))
    trainer.fit(kind(make_loader), given, ckpt_path=checkpoint)
    return trainer


def result_of(trainer):
    return {"weights": dict(trainer.lightning_module.state_dict()), "rows": trainer.logger.rows}


if __name__ == "__main__":
    options = json.loads(sys.argv[2])
    results = {
        name: result_of(train(name, DDPStrategy(cluster_environment=TorchElasticEnvironment())))
        for name in options["names"]
    }
    if os.environ["RANK"] == "0":
        torch.save(results, Path(options["folder"], "results.pt"))
