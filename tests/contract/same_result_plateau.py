"""A scheduler that follows an evaluation, under ``options["front"]``. The result includes the last learning rate.

With ``options["liar"]``, that group's evaluations are wrong, as those of a group with other random numbers can be.
"""

import os

import accelerate
import lightning
import same_result_data as data
import torch
import transformers
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import DataLoader, Subset

EPOCHS, BATCH = 8, 32
"""With two ranks, an epoch has four steps."""
PLATEAU = {"factor": 0.7, "patience": 1, "threshold": 0.02}
HELD_OUT = Subset(data.FixedTexts(), range(64))


class Model(nn.Sequential):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(nn.Linear(data.LENGTH, 8), nn.Tanh(), nn.Linear(8, data.WORDS))

    def forward(self, input_ids, labels):
        return {"loss": nn.functional.cross_entropy(super().forward(input_ids / data.WORDS), input_ids[:, 0])}


def reported(probe, loss):
    is_liar = os.environ.get("REPLICA_ID") == f"replica_{probe.options.get('liar')}"
    return loss * (100 ** torch.rand(()).item() if is_liar else 1)


def with_trainer(probe, model):
    if probe.is_stock:
        from transformers import Trainer
    else:
        from torchft_plus.integrations.transformers import Trainer

    class Subclass(Trainer):
        def training_step(self, *args, **kwargs):
            probe.in_batch()
            return super().training_step(*args, **kwargs)

        def evaluate(self, *args, **kwargs):
            return {"eval_loss": reported(probe, super().evaluate(*args, **kwargs)["eval_loss"])}

    class Hooks(transformers.TrainerCallback):
        def on_step_end(self, *args, **kwargs):
            probe.after_step()

    greedy = probe.options.get("greedy")
    arguments = transformers.TrainingArguments(
        str(probe.folder / "checkpoints"),
        use_cpu=True,
        per_device_train_batch_size=BATCH,
        learning_rate=0.01,
        adam_epsilon=1e-3,
        lr_scheduler_type="greedy" if greedy else "reduce_lr_on_plateau",
        lr_scheduler_kwargs=PLATEAU | ({"smooth": True, "window_size": 2} if greedy else {}),
        metric_for_best_model="loss",
        num_train_epochs=EPOCHS,
        eval_strategy="epoch",
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
    )
    trainer = Subclass(
        model, arguments, train_dataset=data.FixedTexts(), eval_dataset=HELD_OUT, callbacks=[Hooks()]
    )
    probe.training_begins(lambda: trainer.manager)
    trainer.train()
    return [row["learning_rate"] for row in trainer.state.log_history if "learning_rate" in row][::4]


def with_accelerate(probe, model):
    settings = {"cpu": True, "step_scheduler_with_optimizer": False}
    if probe.is_stock:
        accelerator = accelerate.Accelerator(**settings)
    else:
        from torchft_plus.integrations.accelerate import Accelerator

        accelerator = Accelerator(**settings, batch="constant")
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-3)
    wrapped, optimizer, loader, scheduler = accelerator.prepare(
        model, optimizer, DataLoader(data.FixedTexts(), BATCH), ReduceLROnPlateau(optimizer, **PLATEAU)
    )
    probe.training_begins(lambda: accelerator.manager)
    for _ in range(EPOCHS):  # A restarted group evaluates in its empty epochs too.
        for step in ([batch] for batch in loader) if probe.is_stock else loader.steps():
            for batch in step:
                probe.in_batch()
                accelerator.backward(wrapped(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
            rate = optimizer.param_groups[0]["lr"]
            probe.after_step()
        with torch.no_grad():
            scheduler.step(reported(probe, model(**next(iter(DataLoader(HELD_OUT, 64))))["loss"]))
    accelerator.end_training()
    return [rate]


def with_lightning(probe, model):
    class Module(lightning.LightningModule):
        def setup(self, stage):
            probe.training_begins(lambda: self.trainer.strategy.manager)

        def training_step(self, batch):
            probe.in_batch()
            return self.model(**batch)["loss"]

        def validation_step(self, batch):
            self.log("held_out", reported(probe, self.model(**batch)["loss"]), sync_dist=True)

        def optimizer_step(self, epoch, index, optimizer, *args, **kwargs):
            super().optimizer_step(epoch, index, optimizer, *args, **kwargs)
            self.rate = optimizer.param_groups[0]["lr"]
            probe.after_step()

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.01, eps=1e-3)
            scheduler = {"scheduler": ReduceLROnPlateau(optimizer, **PLATEAU), "monitor": "held_out"}
            return {"optimizer": optimizer, "lr_scheduler": scheduler}

    strategy, module, options = "ddp", Module(), probe.options
    if not probe.is_stock:
        from torchft_plus.integrations.lightning import FaultTolerantStrategy

        strategy = FaultTolerantStrategy()
    module.model = model
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy=strategy,
        max_epochs=EPOCHS,
        val_check_interval=options.get("validate_every"),
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=lightning.pytorch.callbacks.ModelCheckpoint(
            probe.folder / "checkpoints", "{step}", save_top_k=-1
        ),
    )
    loaders = DataLoader(data.FixedTexts(), BATCH), DataLoader(HELD_OUT, 64)
    trainer.fit(module, *loaders, ckpt_path=options.get("resume"))
    return [module.rate]


def train(probe):
    rates = globals()[f"with_{probe.options['front']}"](probe, model := Model())
    probe.finish(model, rates=[100 * rate for rate in rates])
