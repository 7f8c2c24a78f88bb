"""Lightning's Trainer. Under ``--patch-trainers`` the stock script runs."""

import os

import lightning
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader

from differential.jobs import BATCH, EPOCHS, SAVE_EVERY, gan, recipe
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


class Adaptive(Module):
    def __init__(self, job):
        super().__init__(job)
        self.is_ported = job.is_ported

    def configure_optimizers(self):
        optimizer = recipe.make_optimizer(self)
        return [optimizer], [{"scheduler": recipe.make_plateau(optimizer), "monitor": "score"}]

    def on_train_start(self):
        if self.is_ported:
            with self.trainer.strategy.manager.warm_up(self):
                self.net(**recipe.example())["loss"].backward()

    def validation_step(self, batch):
        manager = self.trainer.strategy.manager if self.is_ported else None
        score = recipe.score_of_writer(self.net(**batch)["loss"], self.global_step, manager)
        self.log("score", score, sync_dist=True)


class Curriculum(lightning.Callback):
    def on_train_start(self, trainer, module):
        module.data.follow_curriculum(trainer.global_step)

    def on_train_batch_end(self, trainer, module, *_):
        module.data.follow_curriculum(trainer.global_step)


def make_module(job):
    kind = {"adaptive": Adaptive, "gan": gan.Gan}.get(job.case.variant, Module)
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
    return Replicated(find_unused_parameters=job.case.hook == "unfreeze" or job.case.variant == "gan")


def train(job):
    job.report_start()
    case = job.case
    ranks = int(os.environ["WORLD_SIZE"])
    lightning.seed_everything(3)
    every = gan.UPDATES_IN_EPOCH if case.variant == "gan" else SAVE_EVERY
    savers = [ModelCheckpoint(job.output, "{step}", save_last=True, save_top_k=-1, every_n_train_steps=every)]
    if case.best_model:
        savers.append(ModelCheckpoint(job.output / "best", "{step}", monitor="score"))
    trainer = lightning.Trainer(
        accelerator=case.device,
        devices=ranks,
        strategy=make_strategy(job, ranks),
        precision="bf16-mixed" if case.has(precision="bf16", parallel="ddp") else None,
        max_epochs=EPOCHS,
        accumulate_grad_batches=case.accumulate,
        gradient_clip_val=None if case.variant == "gan" else recipe.MOST_NORM,
        limit_val_batches=None if case.best_model or case.variant == "adaptive" else 0,
        use_distributed_sampler=case.variant != "adaptive",
        callbacks=[*savers, Curriculum()] if case.curriculum else savers,
        logger=case.other_job != "none" and CSVLogger("."),
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(make_module(job), ckpt_path="last" if case.asks_to_resume else None)
    trainer.save_checkpoint(job.output / "final.ckpt")
