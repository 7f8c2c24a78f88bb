"""The table of ``storage_faults`` against each framework's checkpoints."""

from contextlib import suppress

import lightning
import pytest
import transformers
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from support.storage_faults import Checkpoints, loaded_by, play_fault, weights_in  # noqa: F401 - A fixture.
from test_framework_save_sweep import DATA, AccelerateLoop, Model, as_rank_0, new_manager  # noqa: F401 - Fixtures.
from torch.utils.data import DataLoader

from torchft_plus.integrations.lightning import FaultTolerantStrategy
from torchft_plus.integrations.transformers import Trainer

STEPS = (2, 4)


class Begun(Exception):
    """Ends a job between its load and its first step."""


def stop(*_, **__):
    raise Begun


class OfFramework(Checkpoints):
    def __init__(self, folder, make_manager):
        super().__init__(folder)
        self._new_manager = make_manager

    def note(self, step, model):
        if step in STEPS:
            self.weights[step] = weights_in(model)


class OfTrainer(OfFramework):
    def _trainer(self, callback):
        arguments = transformers.TrainingArguments(
            str(self.folder), use_cpu=True, max_steps=4, save_steps=2, disable_tqdm=True, report_to=[]
        )
        return Trainer(
            Model(), arguments, train_dataset=DATA, callbacks=[callback], manager=self._new_manager()
        )

    def train(self):
        callback = transformers.TrainerCallback()
        callback.on_step_end = lambda args, state, control, model, **_: self.note(state.global_step, model)
        self._trainer(callback).train()

    def files(self, step):
        return [self.folder / f"checkpoint-{step}/model.safetensors"]

    def marks(self, step):
        return [self.folder / f"checkpoint-{step}/trainer_state.json"]

    def start(self, before_load):
        callback = transformers.TrainerCallback()
        callback.on_train_begin = stop
        trainer = self._trainer(callback)
        before_load()
        with suppress(Begun):
            trainer.train(resume_from_checkpoint=True)
        return loaded_by(trainer.manager, trainer.model)


class OfAccelerate(OfFramework):
    def _loop(self):
        return AccelerateLoop(
            self._new_manager(), project_dir=str(self.folder), automatic_checkpoint_naming=True
        )

    def train(self):
        loop = self._loop()
        for step, _ in zip(range(1, 5), loop.steps(), strict=False):
            self.note(step, loop.model)
            if step in STEPS:
                loop.accelerator.save_state()
        loop.accelerator.end_training()

    def files(self, step):
        return [self.folder / f"checkpoints/checkpoint_{step}/model.safetensors"]

    def marks(self, step):
        return [self.folder / f"checkpoints/checkpoint_{step}/torchft_plus.json"]

    def start(self, before_load):
        loop = self._loop()
        before_load()
        loop.accelerator.load_state()
        return loaded_by(loop.manager, loop.model)


class OfLightning(OfFramework):
    def _trainer(self, callback):
        saver = ModelCheckpoint(self.folder, "{step}", every_n_train_steps=2, save_top_k=-1, save_last=True)
        # Lightning lists the folder for a warning, and ends on an error before anything is loaded.
        saver._ModelCheckpoint__warn_if_dir_not_empty = lambda folder: None
        return lightning.Trainer(
            accelerator="cpu",
            strategy=FaultTolerantStrategy(self._new_manager()),
            max_steps=5,
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            callbacks=[saver, callback],
        )

    def train(self):
        noting = LambdaCallback(
            on_train_batch_end=lambda trainer, model, *_: self.note(trainer.global_step, model)
        )
        self._trainer(noting).fit(Model(), DataLoader(DATA, 8), ckpt_path="last")

    def files(self, step):
        names = [f"step={step}.ckpt", "last.ckpt"] if step == STEPS[-1] else [f"step={step}.ckpt"]
        return [self.folder / name for name in names]

    def start(self, before_load):
        trainer, model = self._trainer(LambdaCallback(on_train_start=stop)), Model()
        before_load()
        with suppress(Begun):
            trainer.fit(model, DataLoader(DATA, 8), ckpt_path="last")
        return loaded_by(trainer.strategy.manager, model)


class OfFabric(OfFramework):
    """``fabric.load`` always names a file. The run begins with that of step 1, which its own saves replace."""

    names_damage = False
    unused_requests = ("list",)

    def _set_up(self):
        fabric = lightning.Fabric(accelerator="cpu", strategy=FaultTolerantStrategy(self._new_manager()))
        fabric.launch()
        model = Model()
        model, optimizer = fabric.setup(model, model.configure_optimizers())
        return fabric, {"model": model, "optimizer": optimizer}, fabric.setup_dataloaders(DataLoader(DATA, 8))

    def train(self):
        for steps in ([1], [2, 3]):
            fabric, state, loader = self._set_up()
            if steps != [1]:
                fabric.load(*self.files(1), state)
            for step, batch in zip(steps, loader, strict=False):
                fabric.backward(state["model"](**batch)["loss"])
                state["optimizer"].step()
                state["optimizer"].zero_grad()
                fabric.save(*self.files(step), state)
                self.weights[step] = weights_in(state["model"])
            fabric.strategy.end_training()

    def files(self, step):
        return [self.folder / f"{step}.ckpt"]

    def start(self, before_load):
        fabric, state, _ = self._set_up()
        before_load()
        fabric.load(*self.files(1), state)
        return loaded_by(fabric.strategy.manager, state["model"])


@pytest.mark.parametrize("kind", [OfTrainer, OfAccelerate])
def test_hugging_face(play_fault, new_manager, tmp_path, kind):  # noqa: F811
    play_fault(kind(tmp_path / "out", new_manager))


@pytest.mark.parametrize("kind", [OfLightning, pytest.param(OfFabric, marks=pytest.mark.long)])
def test_lightning(play_fault, new_manager, as_rank_0, tmp_path, kind):  # noqa: F811
    play_fault(kind(tmp_path / "out", new_manager))
