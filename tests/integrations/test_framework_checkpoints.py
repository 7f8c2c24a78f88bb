"""Which checkpoint each framework resumes from, in one process. ``tests/contract`` has what needs several groups."""

import json
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import accelerate
import fsspec
import lightning
import pytest
import torch
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import AsyncCheckpointIO, TorchCheckpointIO
from support.ports import free_port
from torch.utils.data import DataLoader

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import GracefulExit, Manager, SettingsError, StateError
from torchft_plus.core.manager.job.folders.staging import Staging
from torchft_plus.core.manager.job.resuming import loading
from torchft_plus.core.manager.job.saves import backlog
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.process import deadlines
from torchft_plus.integrations.accelerate import Accelerator
from torchft_plus.integrations.common.storage import Storage
from torchft_plus.integrations.fabric import FaultTolerantStrategy as FabricStrategy
from torchft_plus.integrations.lightning import FaultTolerantStrategy
from torchft_plus.integrations.transformers import Trainer

DATA = [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.linspace(-1, 1, 256).view(64, 4)]


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(4, 1)
        self._forwards = 0  # A checkpoint would restore a public attribute.

    def forward(self, x, labels):
        self._forwards += 1
        return {"loss": (self.layer(x) - labels).square().mean()}

    def training_step(self, batch):
        return self(**batch)["loss"]

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


@pytest.fixture
def new_manager(monkeypatch):
    """Returns the Manager of a new job of one group."""
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    with ExitStack() as stack:

        def make():
            lighthouse = stack.enter_context(
                LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1)
            )
            manager = Manager(
                lighthouse_addr=lighthouse.address(), replica_id="replica_0", handle_sigterm=False
            )
            stack.callback(manager.shutdown)
            return manager

        yield make
    accelerate.state.AcceleratorState._reset_state(True)
    accelerate.state.GradientState._reset_state()
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


def cut(path):
    path.write_bytes(path.read_bytes()[:20])


# --- Trainer ---


def make_trainer(manager, folder, steps):
    arguments = transformers.TrainingArguments(
        folder, use_cpu=True, max_steps=steps, save_steps=2, lr_scheduler_type="constant", disable_tqdm=True
    )
    return Trainer(Model(), arguments, train_dataset=DATA, manager=manager)


def test_trainers_gradient_norm_and_validation_loss_become_events(new_manager, tmp_path, monkeypatch):
    manager, events = new_manager(), []
    monkeypatch.setattr(manager.events, "emit", lambda kind, **fields: events.append((kind, fields)))
    arguments = transformers.TrainingArguments(
        tmp_path, use_cpu=True, max_steps=2, logging_steps=1, eval_strategy="steps", eval_steps=2
    )
    trainer = Trainer(Model(), arguments, train_dataset=DATA, eval_dataset=DATA[:8], manager=manager)
    trainer.train()
    first, second, evaluation, _ = trainer.state.log_history
    assert [(kind, fields) for kind, fields in events if kind in ("metrics", "validated")] == [
        ("metrics", {"step": 1, "grad_norm": first["grad_norm"]}),
        ("metrics", {"step": 2, "grad_norm": second["grad_norm"]}),
        ("validated", {"step": 2, "loss": evaluation["eval_loss"]}),
    ]


@pytest.fixture
def output(new_manager, tmp_path):
    """An ``output_dir`` with the checkpoints of steps 2 and 4."""
    make_trainer(new_manager(), tmp_path, 4).train()
    return tmp_path


@pytest.mark.parametrize(
    ("damage", "lists_files"),
    [(cut, True), (cut, False), (lambda path: path.unlink(), True)],
    ids=["cut", "cut in 0.2.0", "missing"],
)
def test_trainer_falls_back_from_damage_to_any_file_and_refuses_it_by_name(
    new_manager, output, damage, lists_files
):
    newest, trainer = output / "checkpoint-4", make_trainer(new_manager(), output, 6)
    if not lists_files:
        progress = json.loads((newest / "torchft_plus.json").read_text())
        del progress["files"]
        (newest / "torchft_plus.json").write_text(json.dumps(progress))
    names = ["trainer_state.json", "optimizer.pt", "scheduler.pt", "model.safetensors", "torchft_plus.json"]
    for name in names if damage is cut else names[:-1]:
        intact = (newest / name).read_bytes()
        damage(newest / name)
        assert trainer._find_checkpoint(True) == str(output / "checkpoint-2"), name
        with pytest.raises((SettingsError, StateError), match="checkpoint-4"):
            trainer._find_checkpoint(newest)
        (newest / name).write_bytes(intact)
    cut(newest / "optimizer.pt")
    trainer.train(resume_from_checkpoint=True)
    undisturbed = make_trainer(new_manager(), output / "other", 6)
    undisturbed.train()
    assert trainer.model._forwards == 4
    torch.testing.assert_close(trainer.model.state_dict(), undisturbed.model.state_dict(), rtol=0, atol=0)


def test_trainer_refuses_a_folder_that_is_not_its_checkpoint(new_manager, output):
    trainer = make_trainer(new_manager(), output, 6)
    (output / "best").mkdir()
    for name in ("best", "absent"):
        with pytest.raises(SettingsError, match=name):
            trainer.train(resume_from_checkpoint=str(output / name))


@pytest.mark.parametrize(
    "part", ["_load_from_checkpoint", "_init_training_state", "_load_optimizer_and_scheduler"]
)
def test_trainer_relies_on_its_peers_if_the_checkpoint_is_pruned_under_it(
    new_manager, output, monkeypatch, part
):
    class Begun(Exception):
        pass

    class Stop(transformers.TrainerCallback):
        def on_train_begin(self, *args, **kwargs):
            raise Begun

    stock = getattr(transformers.Trainer, part)

    def after_pruning(*args, **kwargs):
        shutil.rmtree(output / "checkpoint-4", ignore_errors=True)
        return stock(*args, **kwargs)

    monkeypatch.setattr(transformers.Trainer, part, after_pruning)
    monkeypatch.setattr(loading, "peers_hold_state", lambda *_: True)
    trainer = make_trainer(new_manager(), output, 6)
    trainer.add_callback(Stop)
    with pytest.raises(Begun):
        trainer.train(resume_from_checkpoint=True)
    assert trainer._job.storage.from_peers and trainer.manager.current_step() == 0


def test_a_start_from_step_0_beside_an_interrupted_save_is_reported(new_manager, tmp_path, caplog):
    Staging(tmp_path / "checkpoint-2", "replica_0", "an earlier run").path.mkdir()
    make_trainer(new_manager(), tmp_path, 2).train(resume_from_checkpoint=True)
    assert "is incomplete, so training starts from step 0" in caplog.text
    assert [path.name for path in tmp_path.iterdir()] == ["checkpoint-2"]


def test_a_second_training_is_refused_without_a_launcher_too(tmp_path, new_manager, monkeypatch):
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        monkeypatch.setenv("TORCHFT_LIGHTHOUSE", lighthouse.address())
        monkeypatch.setenv("REPLICA_ID", "replica_0")
        make_trainer(None, tmp_path, 2).train()
        second = make_trainer(None, tmp_path, 2)
        with pytest.raises(SettingsError, match="second model"):
            second.train()
        second.manager.shutdown()


# --- Accelerate ---


def train_with_accelerate(manager, folder, load, steps):
    accelerator, model = Accelerator(cpu=True, manager=manager), Model()
    wrapped, optimizer, loader = accelerator.prepare(model, model.configure_optimizers(), DataLoader(DATA, 8))
    if load:
        accelerator.load_state(folder)
    for batch in loader:
        accelerator.backward(wrapped(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        assert accelerator.save_state(folder) == folder
        if accelerator.completed_steps == steps:
            break
    accelerator.end_training()
    return model


def test_accelerate_saves_repeatedly_into_a_folder_that_holds_other_files(new_manager, tmp_path):
    (tmp_path / "notes.json").write_text("not JSON")
    train_with_accelerate(new_manager(), tmp_path, False, 3)
    resumed = train_with_accelerate(new_manager(), tmp_path, True, 5)
    assert resumed._forwards == 2 and (tmp_path / "notes.json").exists() and not list(tmp_path.glob(".*"))
    undisturbed = train_with_accelerate(new_manager(), tmp_path / "other", False, 5)
    torch.testing.assert_close(resumed.state_dict(), undisturbed.state_dict(), rtol=0, atol=0)


def test_accelerate_refuses_urls(new_manager, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    accelerator, url = Accelerator(cpu=True, manager=new_manager()), "memory://bucket/run"
    for call in (
        accelerator.save_state,
        accelerator.load_state,
        lambda path: accelerator.save_model(Model(), path),
    ):
        with pytest.raises(SettingsError, match="URL"):
            call(url)
    assert not list(tmp_path.iterdir())


# --- Lightning ---


@pytest.fixture
def fit(new_manager, monkeypatch, tmp_path):
    place = {
        "RANK": 0,
        "LOCAL_RANK": 0,
        "WORLD_SIZE": 1,
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": free_port(),
    }
    for variable, value in place.items():
        monkeypatch.setenv(variable, str(value))
    monkeypatch.chdir(tmp_path)

    def run(folder, steps, save_last=True, **options):
        model, saver = Model(), ModelCheckpoint(folder, "{step}", every_n_train_steps=2, save_last=save_last)
        strategy = FaultTolerantStrategy(new_manager())
        trainer = lightning.Trainer(
            accelerator="cpu", strategy=strategy, max_steps=steps, logger=False, callbacks=[saver], **options
        )
        trainer.fit(model, DataLoader(DATA, 8), ckpt_path="last")
        return model

    return run


def test_lightning_saves_to_a_url_and_finds_its_last_checkpoint_there(fit, tmp_path):
    folder = f"memory://bucket/{tmp_path.name}"
    fit(folder, 4)
    assert fit(folder, 6)._forwards == 2
    assert fsspec.filesystem("memory").exists(f"{folder}/last.ckpt") and not list(tmp_path.iterdir())


@pytest.mark.parametrize("asynchronous", [False, True])
def test_lightning_keeps_the_previous_checkpoint_if_the_next_cannot_be_written(
    fit, tmp_path, monkeypatch, asynchronous
):
    def save(io, checkpoint, path, stock=TorchCheckpointIO.save_checkpoint, **kwargs):
        if checkpoint["global_step"] > 2:
            raise OSError("the disk is full")
        stock(io, checkpoint, path, **kwargs)

    monkeypatch.setattr(TorchCheckpointIO, "save_checkpoint", save)
    with pytest.raises(OSError, match=r"last save is missing.*the disk is full"):
        fit(tmp_path, 6, save_last=False, plugins=[AsyncCheckpointIO()] if asynchronous else [])
    assert [path.name for path in tmp_path.iterdir()] == ["step=2.ckpt"]


def test_lightning_saves_again_after_a_background_write_has_failed_at_once(fit, tmp_path, monkeypatch):
    class Immediate(ThreadPoolExecutor):
        def submit(self, *args, **kwargs):
            future = super().submit(*args, **kwargs)
            future.exception(30)
            return future

    def save(io, checkpoint, path, stock=TorchCheckpointIO.save_checkpoint, **kwargs):
        if checkpoint["global_step"] == 2:
            raise OSError("the disk is full")
        stock(io, checkpoint, path, **kwargs)

    monkeypatch.setattr(TorchCheckpointIO, "save_checkpoint", save)
    monkeypatch.setattr("lightning.pytorch.plugins.io.async_plugin.ThreadPoolExecutor", Immediate)
    fit(tmp_path, 6, save_last=False, plugins=[AsyncCheckpointIO()])
    assert [path.name for path in tmp_path.iterdir()] == ["step=6.ckpt"]


def test_lightning_skips_periodic_checkpoints_while_a_background_write_hangs(fit, tmp_path, monkeypatch):
    answers, written = threading.Event(), []

    def save(io, checkpoint, path, stock=TorchCheckpointIO.save_checkpoint, **kwargs):
        answers.wait(60)
        written.append(checkpoint["global_step"])
        stock(io, checkpoint, path, **kwargs)

    def on_save_checkpoint(self, checkpoint):
        if checkpoint["global_step"] == 6:
            threading.Timer(0.3, answers.set).start()

    monkeypatch.setattr(backlog, "EARLIER_WRITE_S", 0.1)
    monkeypatch.setattr(TorchCheckpointIO, "save_checkpoint", save)
    monkeypatch.setattr(Model, "on_save_checkpoint", on_save_checkpoint)
    fit(tmp_path, 6, plugins=[AsyncCheckpointIO()])
    assert written == [2, 2, 6, 6]
    assert torch.load(tmp_path / "last.ckpt", weights_only=False)["global_step"] == 6
    assert sorted(path.name for path in tmp_path.iterdir()) == ["last.ckpt", "step=6.ckpt"]


@pytest.mark.parametrize("has_peers", [False, True])
def test_only_a_group_without_peers_waits_for_a_silent_folder(new_manager, monkeypatch, has_peers):
    answers, storage = threading.Event(), Storage(new_manager())
    monkeypatch.setattr(deadlines, "LISTING_S", 0.1)
    monkeypatch.setattr(loading, "peers_hold_state", lambda *_: answers.set() or has_peers)
    chosen = storage.resume(lambda _: None, lambda: answers.wait(60) and ["newest"])
    assert (chosen, storage.from_peers) == (None if has_peers else "newest", has_peers)


# --- other runs' files ---


def contents_of(folder):
    files = (path for path in folder.rglob("*") if path.is_file() and ".torchft_plus" not in path.parts)
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


def fit_in(root, strategy, steps=6, ckpt_path=None, version=None, callbacks=(), **saving):
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=strategy,
        max_steps=steps,
        logger=lightning.pytorch.loggers.CSVLogger(root, version=version),
        callbacks=[ModelCheckpoint(every_n_train_steps=2, save_last=True, **saving), *callbacks],
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model := Model(), DataLoader(DATA, 8), ckpt_path=ckpt_path)
    return model._forwards


@pytest.mark.parametrize("dirpath", [None, "out"])
def test_only_a_dirpath_that_the_script_names_identifies_its_run(fit, new_manager, tmp_path, dirpath):
    manager = new_manager()
    fit_in(tmp_path, FaultTolerantStrategy(manager), 2, dirpath=dirpath and tmp_path / dirpath)
    assert job_of(manager).peers.checkpoint_folders == ([str(tmp_path / dirpath)] if dirpath else [])


@pytest.mark.parametrize("saving", [None, {}, {"filename": "model", "save_top_k": -1}])
def test_two_lightning_runs_leave_the_files_of_two_stock_runs(fit, new_manager, tmp_path, saving):
    def run(root, strategy):
        fit_in(root, strategy, **({} if saving is None else {"dirpath": root / "out", **saving}))
        return contents_of(root)

    stock = [run(tmp_path / "stock", "auto") for _ in range(2)]
    ours = [run(tmp_path / "ours", FaultTolerantStrategy(new_manager())) for _ in range(2)]
    assert sorted(ours[1]) == sorted(stock[1])
    assert ours[0].items() <= ours[1].items()


@pytest.mark.parametrize("version", [None, "torchft_plus"], ids=["today", "0.4.0"])
def test_lightning_finds_its_last_checkpoint_in_the_loggers_folder(fit, new_manager, tmp_path, version):
    fit_in(tmp_path, FaultTolerantStrategy(new_manager()), 4, "last", version)
    assert fit_in(tmp_path, FaultTolerantStrategy(new_manager()), 6, "last") == 2
    assert [path.parts[-3] for path in tmp_path.rglob("last*.ckpt")] == [version or "version_0"]


def test_fabric_names_the_version_in_which_the_same_command_has_saved(
    fit, new_manager, tmp_path, caplog, monkeypatch
):
    monkeypatch.setattr("sys.argv", ["train.py", "--seed=1"])
    for number in range(2):
        assert "version=0" not in caplog.text
        logger = lightning.fabric.loggers.CSVLogger(tmp_path)
        fabric = lightning.Fabric(
            accelerator="cpu", strategy=FabricStrategy(manager=new_manager()), loggers=logger
        )
        fabric.launch()
        assert logger.version == number
        torch.save({}, f"{logger.log_dir}/last.ckpt")
        (note,) = tmp_path.rglob(f"version_{number}.json")
        # Release 0.5.0 has this digest for the command.
        note.write_text(json.dumps(json.loads(note.read_text()) | {"command": "1d6b22ac0e4f"}))
    assert "give the logger version=0" in caplog.text


def test_each_task_of_a_lightning_sweep_resumes_its_own_version(fit, new_manager, tmp_path, monkeypatch):
    def run(seed, steps):
        monkeypatch.setattr("sys.argv", ["train.py", f"--seed={seed}"])
        return fit_in(tmp_path, FaultTolerantStrategy(new_manager()), steps, "last")

    assert [run(0, 2), run(1, 4), run(0, 6), run(1, 6)] == [2, 4, 4, 2]


def test_a_lightning_run_that_leaves_overwrites_no_other_runs_last_checkpoint(fit, new_manager, tmp_path):
    manager = new_manager()
    fit_in(tmp_path, "auto", dirpath=tmp_path / "out")
    before = contents_of(tmp_path)
    leave = lightning.pytorch.callbacks.LambdaCallback(
        on_before_backward=lambda *_: manager._on_sigterm(signal.SIGTERM, None)
    )
    with pytest.raises(GracefulExit):
        fit_in(tmp_path, FaultTolerantStrategy(manager), 1000, callbacks=[leave], dirpath=tmp_path / "out")
    assert before.items() <= contents_of(tmp_path).items()
    assert (tmp_path / "out/last-v1.ckpt").exists()


def leave_after(trainer, step):
    class Leave(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == step:
                trainer.manager._on_sigterm(signal.SIGTERM, None)

    trainer.add_callback(Leave())
    with pytest.raises(GracefulExit):
        trainer.train()
    return trainer.state.global_step


@pytest.mark.parametrize("limit", [1, 2])
def test_trainers_checkpoint_on_leaving_takes_the_place_of_no_regular_one(new_manager, tmp_path, limit):
    def make():
        trainer = make_trainer(new_manager(), tmp_path, 20)
        trainer.args.save_steps, trainer.args.save_total_limit = 10, limit
        return trainer

    def steps():
        return sorted(int(path.name.partition("-")[2]) for path in tmp_path.glob("checkpoint-*"))

    left = leave_after(make(), 11)
    assert steps() == [10, left]
    make().train(True)
    assert steps() == [10, 20][-limit:]


def test_trainers_checkpoint_on_leaving_overwrites_no_other_runs(new_manager, output):
    for step in (1, 3, *range(5, 12)):
        shutil.copytree(output / "checkpoint-2", output / f"checkpoint-{step}")
    before = contents_of(output)
    trainer = make_trainer(new_manager(), output, 100)
    trainer.args.save_steps = 0
    left = leave_after(trainer, 2)
    assert contents_of(output) == before
    (saved,) = output.glob(".torchft_plus/*/checkpoint-*")
    assert make_trainer(new_manager(), output, left + 1).train(str(saved)).global_step == left + 1
