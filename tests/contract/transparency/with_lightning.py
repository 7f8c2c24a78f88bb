"""Lightning's Trainer, with a callback that has every hook."""

import os

import lightning
from lightning.pytorch.strategies import DDPStrategy

from transparency import recording
from transparency.recording import ACCUMULATE, EPOCH_OFFSET, EPOCHS, RECORDER


class Callback(recording.Recording, lightning.Callback):
    role = "callback"


def _noting(name):
    def hook(self, trainer, *arguments, **_):
        numbers = [one for one in arguments if isinstance(one, int)]
        batches = [one["ids"].tolist() for one in arguments if isinstance(one, dict) and "ids" in one]
        progress = [trainer.current_epoch, trainer.num_training_batches]
        self.note(name, trainer.global_step, *numbers, *batches, progress=progress)

    return hook


for _name in vars(lightning.Callback):
    if _name.startswith(("on_", "setup", "teardown")) and _name != "on_load_checkpoint":
        setattr(Callback, _name, _noting(_name))


class Module(lightning.LightningModule):
    def __init__(self, case):
        super().__init__()
        self.case = case
        self.model = recording.Model()

    def train_dataloader(self):
        RECORDER.note_build()
        if self.case.data == "map":
            return recording.make_loader(self.case)
        return recording.make_loader(self.case, self.trainer.global_rank, self.trainer.world_size)

    def on_train_epoch_start(self):
        dataset = self.trainer.train_dataloader.dataset
        dataset.stage = self.current_epoch
        if self.case.data == "stream":
            dataset.set_epoch(EPOCH_OFFSET + self.current_epoch)
        elif self.current_epoch:
            self.trainer.train_dataloader.sampler.set_epoch(EPOCH_OFFSET + self.current_epoch)

    def training_step(self, batch):
        return self.model(**batch)["loss"]

    def configure_optimizers(self):
        return recording.make_optimizer(self)


def train(case, is_ported):
    if is_ported:
        from torchft_plus.integrations.lightning import FaultTolerantStrategy

        strategy = FaultTolerantStrategy()
    else:
        strategy = DDPStrategy()
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy=strategy,
        max_epochs=EPOCHS,
        accumulate_grad_batches=ACCUMULATE,
        default_root_dir=RECORDER.folder / "output",
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[Callback()],
    )
    RECORDER.ask_framework = lambda: [trainer.global_rank, trainer.world_size]
    trainer.fit(Module(case))
