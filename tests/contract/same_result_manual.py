"""A GAN under manual optimization, written for the package ``pytorch_lightning``.

The maker's update uses a forward from before the critic's update, and accumulates over two batches.
"""

import os

import pytorch_lightning as pl
import same_result_data as data
import torch
from same_result_lightning import Part
from torch import nn
from torch.nn.functional import softplus
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader


class Counter(pl.Callback):
    begun = ended = 0

    def on_train_batch_start(self, *_):
        self.begun += 1

    def on_train_batch_end(self, trainer, module, *_):
        self.ended += 1
        module.probe.before_save(trainer.global_step)

    def state_dict(self):
        return {"begun": self.begun, "ended": self.ended}

    def load_state_dict(self, state):
        self.begun, self.ended = state["begun"], state["ended"]


class Gan(pl.LightningModule):
    def __init__(self, probe):
        super().__init__()
        self.automatic_optimization, self.probe, self.options = False, probe, probe.options
        self.maker, self.critic = (
            nn.Sequential(
                nn.Linear(data.LENGTH, 8, bias=False),
                nn.BatchNorm1d(8, eps=0.1),
                nn.Tanh(),
                nn.Dropout(0.2 * self.options.get("noise", 0)),
                nn.Linear(8, width),
            )
            for width in (data.LENGTH, 1)
        )
        self.register_buffer("average", torch.zeros(1, 8))

    def setup(self, stage):
        self.probe.training_begins(lambda: self.trainer.strategy.manager)

    def train_dataloader(self):
        if self.options.get("data") == "stream":
            return DataLoader(Part(self.global_rank, self.trainer.world_size), data.BATCH)
        return DataLoader(data.Texts(), data.BATCH, shuffle=True)

    def val_dataloader(self):
        return DataLoader(data.Texts(), 64)

    def on_validation_model_zero_grad(self):
        """Keep the accumulated gradients, without which torch's DDP fails."""

    def validation_step(self, batch):
        self.critic(batch["input_ids"] / data.WORDS)

    def training_step(self, batch, batch_idx):
        for_maker, for_critic = self.optimizers()
        self.average.lerp_(self.critic[-1].weight.detach(), 0.1)
        real = batch.pop("input_ids") / data.WORDS
        fake = self.maker((37 * real).cos())

        self.toggle_optimizer(for_critic)
        for_critic.zero_grad()
        loss = softplus(-self.critic(real)).mean() + softplus(self.critic(fake.detach())).mean()
        self.log("batches", 1.0, on_step=False, on_epoch=True, reduce_fx="sum", batch_size=1)
        self.probe.in_batch()
        self.manual_backward(loss)
        self.clip_gradients(for_critic, 0.5, "norm")
        for_critic.step()
        self.untoggle_optimizer(for_critic)
        self.lr_schedulers()[1].step()

        is_due = self.trainer.fit_loop.epoch_loop.total_batch_idx % 2 == 1
        with for_maker.toggle_model(sync_grad=is_due):
            loss = softplus(-self.critic(fake)).mean() * (1 + batch_idx / 10 + self.global_step / 100)
            self.probe.in_batch()
            self.manual_backward(loss)
            if is_due:
                for_maker.step()
                for_maker.zero_grad()

    def on_train_batch_end(self, *_):
        self.probe.after_step()

    def on_train_epoch_end(self):
        for _ in range(1 + self.current_epoch):
            self.lr_schedulers()[0].step()

    def configure_optimizers(self):
        # With a smaller eps, rounding errors in gradients near zero become whole updates.
        both = [torch.optim.Adam(one.parameters(), 0.01, eps=1e-2) for one in (self.maker, self.critic)]
        return both, [ExponentialLR(one, factor) for one, factor in zip(both, (0.7, 0.98), strict=True)]


def train(probe):
    options, strategy = probe.options, pl.strategies.DDPStrategy
    if not probe.is_stock:
        from torchft_plus.integrations.lightning import FaultTolerantStrategy as strategy
    pl.seed_everything(3)
    module, counter, step = Gan(probe), Counter(), options.get("save_at")
    saver = pl.callbacks.ModelCheckpoint(
        probe.folder / "checkpoints", "{step}", save_top_k=-1, every_n_train_steps=step
    )
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy=strategy(find_unused_parameters=True),
        max_steps=60,
        logger=False,
        enable_checkpointing=bool(step),
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[counter, saver] if step else [counter],
    )
    trainer.fit(
        module, ckpt_path=options.get("resume") and f"{options['resume']}/step={options['resume_at']}.ckpt"
    )
    counts = [trainer.global_step, trainer.current_epoch, counter.begun, counter.ended]
    probe.finish(module, counts=[*counts, float(trainer.callback_metrics["batches"])])
