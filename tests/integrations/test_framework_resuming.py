"""A job that stops, or resumes between a batch and its epoch's end, gives the uninterrupted job's model. In one process."""

import shutil
from contextlib import ExitStack

import accelerate
import lightning
import pytest
import torch
import transformers
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from support.ports import free_port
from torch import nn
from torch.utils.data import DataLoader

from lighthouse.common.reservations import Code, Reservation
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import GracefulExit, Manager
from torchft_plus.core.data.step import StepRunner
from torchft_plus.core.manager.job.saves.last_copy import LastCopy
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.integrations.accelerate import Accelerator
from torchft_plus.integrations.hf import trainer_data
from torchft_plus.integrations.lightning import FaultTolerantStrategy
from torchft_plus.integrations.transformers import Trainer

DATA = [{"x": x, "labels": x.sin().sum(0, keepdim=True)} for x in torch.linspace(-1, 1, 64).view(16, 4)]
BATCH = 4
STEPS = 12
"""An epoch has four."""


@pytest.fixture
def new_manager(monkeypatch, tmp_path):
    """Returns the Manager of a new job of one group."""
    place = {"RANK": 0, "LOCAL_RANK": 0, "WORLD_SIZE": 1, "MASTER_ADDR": "127.0.0.1"}
    for variable, value in (place | {"MASTER_PORT": free_port(), "NUM_REPLICA_GROUPS": 1}).items():
        monkeypatch.setenv(variable, str(value))
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:

        def make():
            stack.close()
            lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1)
            address = stack.enter_context(lighthouse).address()
            manager = Manager(lighthouse_addr=address, replica_id="replica_0", handle_sigterm=False)
            stack.callback(manager.shutdown)
            return manager

        yield make
    accelerate.state.AcceleratorState._reset_state(True)
    accelerate.state.GradientState._reset_state()
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Linear(3, 1))

    def forward(self, x, labels):
        return {"loss": (self.net(x) - labels).square().mean()}

    def training_step(self, batch):
        self.log("trained", 1.0, on_step=False, on_epoch=True)
        return self(**batch)["loss"]

    def validation_step(self, batch):
        self.log("validated", 1.0)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)


def fit(module, manager=None, checkpoint=None, callbacks=(), **options):
    """Return the module's state after training. Without a ``manager`` this is the stock job."""
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="auto" if manager is None else FaultTolerantStrategy(manager),
        max_steps=STEPS,
        logger=False,
        callbacks=list(callbacks),
        enable_checkpointing=any(isinstance(one, ModelCheckpoint) for one in callbacks),
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )
    loader = DataLoader(DATA, BATCH, sampler=torch.utils.data.DistributedSampler(DATA, 1, 0))
    trainer.fit(module, loader, DataLoader(DATA, 16), ckpt_path=checkpoint)
    return module.state_dict()


def saving_all(**when):
    return ModelCheckpoint(".", "{step}", save_top_k=-1, **when)


# --- Lightning between a batch and the end of its epoch ---


class Shrinking(Model):
    @torch.no_grad()
    def on_train_epoch_end(self):
        self.net[0].weight.mul_(0.5)


def with_plateau(monitor, interval="epoch"):
    class WithPlateau(Model):
        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
            config = {"scheduler": scheduler, "monitor": monitor, "interval": interval}
            return [optimizer], [config | {"frequency": 2 if interval == "step" else 1}]

    return WithPlateau


AFTER_BATCHES = {"every_n_train_steps": 2}
AFTER_VALIDATION = {"save_on_train_epoch_end": False}


@pytest.mark.policy("epoch_end_skipped", "scheduler_step_missed")
@pytest.mark.parametrize(
    ("kind", "when", "steps", "options"),
    [
        (Shrinking, AFTER_BATCHES, (6, 8, STEPS), {}),
        (with_plateau("validated"), AFTER_BATCHES, (4,), {}),
        (with_plateau("trained"), AFTER_VALIDATION, (4,), {}),
        (Shrinking, AFTER_VALIDATION, (8,), {}),
        (with_plateau("validated", "step"), AFTER_BATCHES, (6, 8), {"val_check_interval": 2}),
        (with_plateau("validated", "step"), AFTER_VALIDATION, (6, 8), {"val_check_interval": 2}),
    ],
    ids=["hook", "plateau", "training metric", "hook after validation", "steps", "steps after validation"],
)
@pytest.mark.variants(ci=3)
def test_lightning_runs_what_follows_the_last_batch_of_a_checkpoint(new_manager, kind, when, steps, options):
    expected = fit(kind(), **options)
    fit(kind(), new_manager(), callbacks=[saving_all(**when)], **options)
    for step in steps:
        torch.testing.assert_close(fit(kind(), new_manager(), f"step={step}.ckpt", **options), expected)


@pytest.mark.long
def test_early_stopping_counts_the_validation_that_follows_a_checkpoint(new_manager):
    def stopper():
        return EarlyStopping("validated", patience=1)

    expected = fit(Model(), new_manager(), callbacks=[stopper(), saving_all(**AFTER_BATCHES)])
    torch.testing.assert_close(fit(Model(), new_manager(), "step=4.ckpt", [stopper()]), expected)


@pytest.mark.policy("scheduler_step_missed")
def test_lightning_stops_if_a_checkpoint_lacks_the_metric_for_a_scheduler(new_manager, caplog):
    kind = with_plateau("trained")
    fit(kind(), new_manager(), callbacks=[saving_all(**AFTER_BATCHES)])
    checkpoint = torch.load("step=4.ckpt")
    del checkpoint["torchft_plus"]["metrics"]  # 0.7.0 has not saved these.
    torch.save(checkpoint, "step=4.ckpt")
    with pytest.raises(GracefulExit) as stop:
        fit(kind(), manager := new_manager(), "step=4.ckpt")
    assert (stop.value.code, manager.current_step()) == (2, 4) and "lacks a metric" in caplog.text


# --- a stored elastic run ---


@pytest.mark.long
def test_an_elastic_run_of_trainer_keeps_the_loader_that_was_built_for_one_group(new_manager, monkeypatch):
    class Dividing(Trainer):
        def get_train_dataloader(self):
            return self.accelerator.prepare(DataLoader(DATA, BATCH // self.args.world_size, shuffle=True))

    def train(checkpoint=None):
        arguments = transformers.TrainingArguments(
            "out", use_cpu=True, max_steps=6, save_steps=3, disable_tqdm=True
        )
        Dividing(
            model := Model(), arguments, train_dataset=DATA, manager=new_manager(), batch="elastic"
        ).train(checkpoint)
        return model.state_dict()

    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    with monkeypatch.context() as as_in_0_7:
        as_in_0_7.setattr(trainer_data, "home_rank", lambda _: (0, 1))
        as_in_0_7.setattr(trainer_data.TrainerLoaders, "function", lambda *_: None)
        expected = train()
    torch.testing.assert_close(train("out/checkpoint-3"), expected, rtol=0, atol=0)


# --- a stop within a step ---


def finding_in(model, manager, step):
    """Make the forward of ``step`` find a difference that must not be trained."""

    def find(module, inputs):
        if module.training and manager.current_step() + 1 == step:
            job_of(manager).differences.report(Reservation(Code.SAME_DATA, "it differs"), "the cause")

    model.net.register_forward_pre_hook(find)
    return model


def with_trainer(manager, model, batch):
    arguments = transformers.TrainingArguments(
        "out", use_cpu=True, max_steps=STEPS, per_device_train_batch_size=BATCH, disable_tqdm=True
    )
    Trainer(model, arguments, train_dataset=DATA, manager=manager, batch=batch).train(True)


def with_lightning(manager, model, batch):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCHFT_PLUS_BATCH", batch)
        fit(model, manager, "last", [ModelCheckpoint("out", save_last=True, every_n_train_steps=100)])


class Validating(Shrinking):
    def validation_step(self, batch):
        self.log("validated", self(**batch)["loss"])


class Teaching(Shrinking):
    def __init__(self):
        super().__init__()
        self.teacher = nn.Parameter(torch.zeros(3, 4), requires_grad=False)

    def training_step(self, batch):
        self.teacher.data.lerp_(self.net[0].weight.data, 0.5)
        return super().training_step(batch)


@pytest.mark.parametrize(
    ("train", "kind", "batch"),
    [
        (with_trainer, Model, "constant"),
        (with_lightning, Teaching, "constant"),
        (with_trainer, Model, "wait"),
        (with_lightning, Shrinking, "wait"),
    ],
)
@pytest.mark.variants(ci=2)
def test_a_stop_within_a_step_saves_the_step_before(new_manager, tmp_path, train, kind, batch):
    manager = new_manager()
    with pytest.raises(GracefulExit) as stop:
        train(manager, finding_in(kind(), manager, 8), batch)
    assert (stop.value.code, manager.current_step()) == (2, 7)
    resumed, forwards = kind(), []
    resumed.net.register_forward_pre_hook(lambda module, _: forwards.append(module.training))
    train(new_manager(), resumed, batch)
    assert sum(forwards) == STEPS - 7
    (tmp_path / "out").rename(tmp_path / "stopped")
    train(new_manager(), uninterrupted := kind(), batch)
    torch.testing.assert_close(resumed.state_dict(), uninterrupted.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("train", "kind", "batch", "in_training", "saved"),
    [
        (with_trainer, Model, "constant", True, 7),
        (with_lightning, Teaching, "constant", True, 7),
        (with_lightning, Validating, "constant", False, 8),
        (with_trainer, Model, "wait", True, 7),
        (with_lightning, Shrinking, "wait", True, 7),
    ],
)
@pytest.mark.variants(ci=3)
def test_an_exception_in_a_forward_loses_no_step(
    new_manager, tmp_path, train, kind, batch, in_training, saved
):
    def fail(module, inputs, output):
        if module.training == in_training and manager.current_step() == saved:
            raise TypeError("a bad row")

    manager = new_manager()
    (failing := kind()).net.register_forward_hook(fail)
    with pytest.raises(TypeError, match="a bad row"):
        train(manager, failing, batch)
    resumed, forwards = kind(), []
    resumed.net.register_forward_pre_hook(lambda module, _: forwards.append(module.training))
    train(new_manager(), resumed, batch)
    assert sum(forwards) == STEPS - saved
    (tmp_path / "out").rename(tmp_path / "stopped")
    train(new_manager(), uninterrupted := kind(), batch)
    torch.testing.assert_close(resumed.state_dict(), uninterrupted.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(("train", "kind"), [(with_trainer, Model), (with_lightning, Shrinking)])
def test_a_save_before_a_takeover_changes_nothing_and_resumes(
    new_manager, tmp_path, monkeypatch, train, kind
):
    def vote(step, stock=StepRunner._vote):
        if step.number == 7:
            job_of(manager).parts.get(LastCopy)._save("a peer has raised", within_step=True)
            shutil.copytree("out", "at risk")
        return stock(step)

    train(new_manager(), uninterrupted := kind(), "constant")
    shutil.rmtree("out")
    with monkeypatch.context() as patch:
        patch.setattr(StepRunner, "_vote", vote)
        train(manager := new_manager(), saving := kind(), "constant")
    shutil.rmtree("out")
    (tmp_path / "at risk").rename("out")
    train(new_manager(), resumed := kind(), "constant")
    for model in (saving, resumed):
        torch.testing.assert_close(model.state_dict(), uninterrupted.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("is_flat", [False, True], ids=["steps", "flat"])
def test_a_stop_within_a_step_of_accelerate_is_autosaved(new_manager, monkeypatch, tmp_path, is_flat):
    def train(autosave, stops_in=0):
        monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", str(tmp_path / autosave))
        accelerator = Accelerator(cpu=True, manager=(manager := new_manager()))
        inner = finding_in(Model(), manager, stops_in)
        model, optimizer, loader = accelerator.prepare(
            inner, inner.configure_optimizers(), DataLoader(DATA, BATCH)
        )
        steps = 0
        for _ in loader.epochs(3):
            for step in ([batch] for batch in loader) if is_flat else loader.steps():
                for batch in step:
                    accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
                steps += 1
        accelerator.end_training()
        return steps, inner.state_dict()

    with pytest.raises(GracefulExit) as stop:
        train("stopped", stops_in=8)
    assert stop.value.code == 2
    steps, resumed = train("stopped")
    assert steps == STEPS - 7
    torch.testing.assert_close(resumed, train("whole")[1], rtol=0, atol=0)


@pytest.mark.parametrize(
    ("train", "batch"),
    [
        (with_trainer, "constant"),
        (with_lightning, "constant"),
        (with_trainer, "wait"),
        (with_lightning, "wait"),
    ],
)
@pytest.mark.variants(ci=2)
def test_skipped_data_stays_skipped_in_a_resumed_job(new_manager, monkeypatch, tmp_path, train, batch):
    """The skipped steps 8 and 9 end one epoch and begin the next. Only the checkpoint tells the second job of them."""

    def batches_of(manager, stops_in=0):
        model = finding_in(Model(), manager, stops_in)
        seen = []
        model.net.register_forward_pre_hook(lambda net, inputs: seen.append(inputs[0].tolist()))
        with pytest.raises(GracefulExit) if stops_in else ExitStack():
            train(manager, model, batch)
        return seen

    whole = batches_of(new_manager())
    shutil.rmtree(tmp_path / "out")
    with monkeypatch.context() as patch:
        patch.setenv("TORCHFT_PLUS_SKIP_DATA", "2,8-9")
        before = batches_of(new_manager(), stops_in=6)[:5]
    after = batches_of(new_manager())
    assert (before + after)[:9] == [one for step, one in enumerate(whole, 1) if step not in (2, 8, 9)]
