"""Lightning's Trainer."""

import contextlib
import csv

import contract_recipe as recipe
import torch


def train(probe):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    from torchft_plus.integrations.lightning import FaultTolerantStrategy

    class Module(recipe.Regressor, lightning.LightningModule):
        def setup(self, stage):
            probe.training_begins(trainer.strategy.manager)
            probe.hand_over("before", lambda: trainer.is_global_zero, trainer.strategy.barrier)

        def training_step(self, batch):
            # It improves at each step in one group, and never in the other, which is the writer.
            self.log("own", float(probe.group * -self.global_step))
            loss = self(*batch)["loss"]
            if not self.automatic_optimization:
                self.optimizers().zero_grad()
                self.manual_backward(loss)
                self.optimizers().step()
            return loss

        def validation_step(self, batch):
            probe.point("evaluation batch")
            self.log("score", probe.evaluate())

        def configure_optimizers(self):
            optimizer = recipe.make_optimizer(self)
            if not (batches and self.automatic_optimization):
                return optimizer
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
            return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "score"}

    class Checkpoints(ModelCheckpoint):
        def on_train_batch_end(self, *args, **kwargs):
            super().on_train_batch_end(*args, **kwargs)
            probe.step_ended()
            trainer.should_stop |= probe.asks_to_stop()

    class Course(lightning.Callback):
        def on_validation_end(self, trainer, module):
            probe.note("evaluated", step=trainer.global_step)

        def on_train_epoch_end(self, trainer, module):
            probe.note("epoch ended", step=trainer.global_step)

        def on_train_end(self, trainer, module):
            for config in trainer.lr_scheduler_configs:
                probe.note("scheduler", steps=config.scheduler.last_epoch)

    class Counter(lightning.Callback):
        steps = None

        def on_train_batch_end(self, trainer, *args):
            self.trainer, self.steps = trainer, torch.ones(()) if self.steps is None else self.steps + 1

        def on_train_end(self, *args):
            probe.note("counted", steps=int(self.steps))

        def state_dict(self):
            return {"steps": self.steps}

        def load_state_dict(self, state):
            self.steps = state["steps"]

    saver = Checkpoints(
        f"{probe.save_to}/checkpoints",
        "{step}",
        monitor="step",
        mode="max",
        save_top_k=recipe.KEEP,
        save_last=True,
        every_n_train_steps=recipe.SAVE_EVERY,
    )
    by_own_metric = ModelCheckpoint(
        f"{probe.save_to}/best", "{own}", "own", every_n_train_steps=recipe.SAVE_EVERY
    )
    by_score = ModelCheckpoint(f"{probe.save_to}/best", "{step}", "score", mode="max")
    optional = {
        "own_metric": by_own_metric,
        "counter": Counter(),
        "best": by_score,
        "evaluation_batches": Course(),
    }
    batches = probe.options.get("evaluation_batches", 0)
    validation = {
        "val_check_interval": recipe.SAVE_EVERY,
        "limit_val_batches": batches or 1,
        "num_sanity_val_steps": 0,
    }
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=probe.ranks,
        strategy=FaultTolerantStrategy(),
        max_epochs=recipe.EPOCHS,
        max_steps=recipe.STEPS if batches else -1,
        logger=lightning.pytorch.loggers.CSVLogger(probe.save_to) if probe.options.get("curve") else False,
        log_every_n_steps=1,
        plugins=[_scaling()] if probe.options.get("scaler") else None,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[*(one for name, one in optional.items() if probe.options.get(name)), saver],
        **(validation if probe.options.get("best") else {"limit_val_batches": 0}),
    )
    loader = recipe.make_loader(probe.groups * probe.ranks)
    loader = torch.utils.data.DataLoader(
        loader.dataset, recipe.BATCH, sampler=_in_order(loader.dataset, probe)
    )
    validated = recipe.make_loader(batches or 1) if probe.options.get("best") else None
    module = Module()
    module.automatic_optimization = not probe.options.get("manual")
    trainer.fit(module, loader, validated, ckpt_path=probe.options.get("named", {"path": "last"})["path"])
    if probe.options.get("scaler"):
        probe.note("scale", scale=trainer.precision_plugin.scaler.get_scale())
    probe.note("best", path=by_score.best_model_path)
    trainer.save_checkpoint(f"{probe.save_to}/final.ckpt")
    probe.hand_over("after", lambda: trainer.is_global_zero, trainer.strategy.barrier)
    probe.own_code(trainer.is_global_zero)


def _scaling():
    from lightning.pytorch.plugins import MixedPrecision

    plugin = MixedPrecision("16-mixed", "cpu", recipe.make_scaler())
    plugin.forward_context = contextlib.nullcontext
    return plugin


def _in_order(dataset, probe):
    """Lightning would add a sampler that shuffles."""
    return torch.utils.data.DistributedSampler(dataset, probe.ranks, probe.rank, shuffle=False)


def checkpoints(output):
    """The newest checkpoint exists twice. ``ckpt_path="last"`` loads last.ckpt."""
    found = {int(path.stem.rpartition("=")[2]): path for path in output.glob("checkpoints/step=*.ckpt")}
    return found | {max(found): output / "checkpoints/last.ckpt"} if found else {}


def final_weights(output):
    return dict(torch.load(output / "final.ckpt")["state_dict"])


def logged_steps(run, output):
    (file,) = output.glob("*/*/metrics.csv")
    return [int(row["step"]) + 1 for row in csv.DictReader(file.read_text().splitlines())]


def best_weights(run, output):
    (path,) = {row["path"] for row in run.rows("best")}
    return dict(torch.load(path)["state_dict"])


def expected_weights(job):
    return recipe.plain_torch()
