"""Lightning's Trainer, with accumulation, clipping, schedules by step and by epoch, and validation."""

import copy
import math
import os

import lightning
import same_result_data as data
import torch
import torch.nn.functional as F
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, WeightedRandomSampler


class Part(data.Stream):
    """One rank's samples of a stream. Nothing tells it the epoch: its generator runs on."""

    set_epoch = None

    def __init__(self, rank, world_size):
        super().__init__()
        self.rank, self.world_size = rank, world_size

    def __iter__(self):
        samples = list(super().__iter__())
        return iter(samples[self.rank : len(samples) // self.world_size * self.world_size : self.world_size])


class Counter(lightning.Callback):
    """Counts batches, or steps in a stream, where a group without work cannot know that the epoch's last step is short."""

    batches = 0

    def on_train_batch_end(self, trainer, *args):
        self.batches += trainer.num_training_batches < math.inf or not trainer.fit_loop._should_accumulate()
        torch.rand(3)

    def state_dict(self):
        return {"batches": self.batches}

    def load_state_dict(self, state):
        self.batches = state["batches"]


class Module(lightning.LightningModule):
    def __init__(self, probe):
        super().__init__()
        self.probe, self.options = probe, probe.options
        self.texts = data.FixedTexts() if self.options.get("data") == "fixed" else data.Texts()
        self.net = nn.Sequential(
            nn.Linear(data.LENGTH, 8, bias=False),
            nn.BatchNorm1d(8) if self.options.get("model") == "classifier" else nn.Tanh(),
            nn.Dropout(0.2 * self.options.get("noise", 0)),
            nn.Linear(8, data.WORDS),
        )
        self.teacher = (
            copy.deepcopy(self.net[0]).requires_grad_(False) if self.options.get("teacher") else None
        )

    def configure_model(self):
        if self.options.get("fsdp"):
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def setup(self, stage):
        self.probe.training_begins(lambda: self.trainer.strategy.manager)

    def train_dataloader(self):
        kind, trainer = self.options.get("data", "map"), self.trainer
        if kind == "stream":
            return DataLoader(Part(trainer.global_rank, trainer.world_size), data.BATCH)
        if kind == "hub":
            from datasets.distributed import split_dataset_by_node

            whole = data.make_dataset("hub")
            return DataLoader(
                split_dataset_by_node(whole, trainer.global_rank, trainer.world_size), data.BATCH
            )
        if kind == "weighted":
            generator = torch.Generator().manual_seed(7)
            sampler = WeightedRandomSampler(range(1, data.SAMPLES + 1), data.SAMPLES, generator=generator)
            return DataLoader(self.texts, data.BATCH, sampler=sampler)
        return DataLoader(self.texts, data.BATCH, shuffle=True, **data.workers(self.options))

    def val_dataloader(self):
        return DataLoader(data.Texts(), 64)

    def on_train_start(self):
        if self.options.get("warm_up"):
            with (
                self.trainer.strategy.manager.warm_up(self),
                self.trainer.precision_plugin.train_step_context(),
            ):
                self.loss({"input_ids": data.EXAMPLE}).backward()

    def on_train_epoch_start(self):
        if self.options.get("data") != "stream":
            self.trainer.train_dataloader.dataset.set_epoch(self.current_epoch)

    def loss(self, batch):
        return F.cross_entropy(self.net(batch["input_ids"] / data.WORDS), batch["input_ids"][:, 0])

    def training_step(self, batch):
        loss = self.loss(batch)
        if self.teacher:
            self.teacher.weight.lerp_(self.net[0].weight.detach(), 0.2)
            inputs = batch["input_ids"] / data.WORDS
            loss = loss + F.mse_loss(self.net[0](inputs), self.teacher(inputs))
        self.log("first_rank", loss)
        self.log("mean", loss, sync_dist=True)
        self.probe.in_batch()
        return loss

    def validation_step(self, batch):
        self.loss(batch)

    def optimizer_step(self, *args, **kwargs):
        super().optimizer_step(*args, **kwargs)
        self.probe.after_step()

    def configure_optimizers(self):
        # With a smaller eps, rounding errors in gradients near zero become whole updates.
        optimizer = torch.optim.AdamW(self.parameters(), 0.01, eps=1e-3)
        return [optimizer], [
            {"scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, factor), "interval": interval}
            for factor, interval in ((0.98, "step"), (0.7, "epoch"))
        ]


def train(probe):
    options, ranks = probe.options, int(os.environ["WORLD_SIZE"])
    replicated, sharded = DDPStrategy, ModelParallelStrategy
    if not probe.is_stock:
        from torchft_plus.integrations import lightning as ours

        replicated, sharded = ours.FaultTolerantStrategy, ours.FaultTolerantModelParallelStrategy
    lightning.seed_everything(3)
    module, counter, step = Module(probe), Counter(), options.get("save_at")
    saver = ModelCheckpoint(probe.folder / "checkpoints", "{step}", save_top_k=-1, every_n_train_steps=step)
    split = {} if probe.is_stock or options.get("release") else {"split_turns": True}
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=ranks,
        strategy=sharded(data_parallel_size=ranks, tensor_parallel_size=1, **split)
        if options.get("fsdp")
        else replicated(**split),
        max_steps=33,
        accumulate_grad_batches=options.get("accumulate", 2),
        gradient_clip_val=0.5,
        logger=False,
        enable_checkpointing=bool(step),
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[counter, saver] if step else [counter],
    )
    trainer.fit(
        module, ckpt_path=options.get("resume") and f"{options['resume']}/step={options['resume_at']}.ckpt"
    )
    probe.finish(
        module,
        last_losses=[float(trainer.callback_metrics[name]) for name in ("first_rank", "mean")],
        counts=[trainer.global_step, trainer.current_epoch, counter.batches],
    )
