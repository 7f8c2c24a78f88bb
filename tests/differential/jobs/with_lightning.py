"""Lightning's Trainer. Under ``--patch-trainers`` the stock script runs."""

import os

import lightning
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader

from differential.jobs import BATCH, EPOCHS, SAVE_EVERY, recipe
from differential.jobs.data import TrainingData, held_out


class Module(lightning.LightningModule):
    def __init__(self, job):
        super().__init__()
        self.case = job.case
        self.data = TrainingData(job)
        self.net = recipe.Classifier(job, lambda: self.global_step)

    def configure_model(self):
        if self.case.parallel == "fsdp2":
            recipe.shard(self.case, self.net, self.device_mesh["data_parallel"])

    def configure_optimizers(self):
        optimizer = recipe.make_optimizer(self)
        return [optimizer], [{"scheduler": recipe.make_scheduler(optimizer), "interval": "step"}]

    def train_dataloader(self):
        return self.data.make_loader(self.trainer.global_rank, self.trainer.world_size)

    def val_dataloader(self):
        return DataLoader(held_out(), BATCH)

    def on_train_start(self):
        self.net.training_begins()

    def training_step(self, batch):
        return self.net(**batch)["loss"]

    def on_train_batch_end(self, *_):
        self.net.step_ended(self.global_step)

    def validation_step(self, batch):
        self.log("score", recipe.score(self.net(**batch)["loss"], self.global_step), sync_dist=True)


class Curriculum(lightning.Callback):
    def on_train_start(self, trainer, module):
        module.data.follow_curriculum(trainer.global_step)

    def on_train_batch_end(self, trainer, module, *_):
        module.data.follow_curriculum(trainer.global_step)


def make_module(job):
    kind = Module
    if job.case.penalty:
        kind = type("WithPenalty", (job.spelled.LightningPenalty, kind), {})
    if job.case.sets_epoch:
        kind = type("WithEpochs", (job.spelled.LightningEpochs, kind), {})
    return kind(job)


def make_strategy(job, ranks):
    if job.is_ported:
        from torchft_plus.integrations.lightning import FaultTolerantModelParallelStrategy as Sharded
        from torchft_plus.integrations.lightning import FaultTolerantStrategy as Replicated
    else:
        from lightning.pytorch.strategies import DDPStrategy as Replicated
        from lightning.pytorch.strategies import ModelParallelStrategy as Sharded

    if job.case.parallel == "fsdp2":
        return Sharded(data_parallel_size=ranks, tensor_parallel_size=1)
    return Replicated(find_unused_parameters=job.case.hook == "unfreeze")


def train(job):
    job.report_start()
    case = job.case
    ranks = int(os.environ["WORLD_SIZE"])
    lightning.seed_everything(3)
    savers = [
        ModelCheckpoint(job.output, "{step}", save_last=True, save_top_k=-1, every_n_train_steps=SAVE_EVERY)
    ]
    if case.best_model:
        savers.append(ModelCheckpoint(job.output / "best", "{step}", monitor="score"))
    trainer = lightning.Trainer(
        accelerator=case.device,
        devices=ranks,
        strategy=make_strategy(job, ranks),
        precision="bf16-mixed" if case.has(precision="bf16", parallel="ddp") else None,
        max_epochs=EPOCHS,
        accumulate_grad_batches=case.accumulate,
        gradient_clip_val=recipe.MOST_NORM,
        limit_val_batches=None if case.best_model else 0,
        callbacks=[*savers, Curriculum()] if case.curriculum else savers,
        logger=case.other_job != "none" and CSVLogger("."),
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(make_module(job), ckpt_path="last" if case.asks_to_resume else None)
    trainer.save_checkpoint(job.output / "final.ckpt")
