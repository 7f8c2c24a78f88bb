"""Each framework's save survives a death or a full disk at each of its file operations. See ``save_sweep``."""

import copy
import json
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import accelerate
import lightning
import pytest
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
import transformers
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from support.ports import free_port
from support.save_sweep import NEW, OLD, TIMEOUT, Sweep, put_stamp, stamp_of
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager
from torchft_plus.core.manager.job.folders.staging import Staging
from torchft_plus.integrations.accelerate import Accelerator
from torchft_plus.integrations.common import storage
from torchft_plus.integrations.lightning import FaultTolerantModelParallelStrategy, FaultTolerantStrategy
from torchft_plus.integrations.transformers import Trainer

DATA = [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.linspace(-1, 1, 256).view(64, 4)]


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1, bias=False)

    def forward(self, x, labels):
        return {"loss": (self.layer(x) - labels).square().mean()}

    def training_step(self, batch):
        return self(**batch)["loss"]

    def configure_model(self):
        if self.device_mesh is not None:
            fully_shard(self.layer, mesh=self.device_mesh["data_parallel"])

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


@pytest.fixture
def new_manager(monkeypatch):
    """Returns the Manager of a new job of one group."""
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    with ExitStack() as stack:

        def make():
            lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1)
            stack.enter_context(lighthouse)
            manager = Manager(
                lighthouse_addr=lighthouse.address(),
                replica_id="replica_0",
                handle_sigterm=False,
                timeout=TIMEOUT,
            )
            stack.callback(manager.shutdown, wait=False)
            return manager

        yield make
    accelerate.state.AcceleratorState._reset_state(True)
    accelerate.state.GradientState._reset_state()
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


@pytest.fixture
def as_rank_0(monkeypatch):
    place = {
        "RANK": 0,
        "LOCAL_RANK": 0,
        "WORLD_SIZE": 1,
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": free_port(),
    }
    for variable, value in place.items():
        monkeypatch.setenv(variable, str(value))


@pytest.fixture
def root(tmp_path):
    (tmp_path / "notes.txt").write_text("the user's")
    return tmp_path


def load(file):
    if file.suffix == ".json":
        return json.loads(file.read_text())
    if file.suffix == ".safetensors":
        return safetensors.torch.load(file.read_bytes())
    return torch.load(file, weights_only=False)


def stamp_in(weights, optimizer):
    return stamp_of(weights["layer.weight"], optimizer["state"][0]["exp_avg"])


def stamp_in_folder(folder, optimizer, *others):
    for name in (*others, "torchft_plus.json"):
        load(folder / name)
    return stamp_in(load(folder / "model.safetensors"), load(folder / optimizer))


class FrameworkSweep(Sweep):
    native_writers = ((torch, "save"), (safetensors.torch, "serialize_file"))

    def take_over(self):
        with mock.patch.object(
            storage, "Staging", lambda target, _, version: Staging(target, "replica_1", version)
        ):
            self.save(NEW)


# --- Trainer ---


class TrainerSweep(FrameworkSweep):
    def __init__(self, root, manager):
        super().__init__(root, manager)
        arguments = transformers.TrainingArguments(
            str(root),
            use_cpu=True,
            max_steps=3,
            save_strategy="no",
            save_total_limit=1,
            disable_tqdm=True,
            report_to=[],
        )
        self.trainer = Trainer(Model(), arguments, train_dataset=DATA, manager=manager)

    def save(self, stamp):
        put_stamp(self.trainer.model, self.trainer.optimizer, stamp)
        self.trainer._save_checkpoint(self.trainer.model, None)

    def resume(self):
        chosen = self.trainer._find_checkpoint(True)
        others = ("scheduler.pt", "rng_state.pth", "trainer_state.json", "training_args.bin")
        # Other programs take any folder of this name for a checkpoint.
        stamps = {
            str(folder): stamp_in_folder(folder, "optimizer.pt", *others)
            for folder in self.root.glob("checkpoint-*")
        }
        return chosen and stamps[chosen]


class FinalModelSweep(TrainerSweep):
    """``save_model`` writes in place. Until the model is complete, the checkpoint beside it must remain."""

    may_raise = True

    def save(self, stamp):
        put_stamp(self.trainer.model, self.trainer.optimizer, stamp)
        self.trainer.save_model()

    def resume(self):
        assert super().resume() == OLD
        try:
            load(self.root / "training_args.bin")
            return stamp_of(*load(self.root / "model.safetensors").values())
        except (OSError, EOFError, RuntimeError, safetensors.SafetensorError):
            return OLD


@pytest.mark.slow
@pytest.mark.parametrize("old_step", [1, 2], ids=["pruning", "replacing"])
@pytest.mark.variants(ci=1)
def test_a_checkpoint_of_trainer(new_manager, root, old_step):
    class Saves(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            if state.global_step == old_step:
                sweep.save(OLD)
            if state.global_step == 2:
                sweep.run(old_step and OLD)

    sweep = TrainerSweep(root, new_manager())
    sweep.trainer.add_callback(Saves)
    sweep.trainer.train()
    assert {path.name for path in root.iterdir()} == {"checkpoint-2", "notes.txt"}


def test_the_final_model_of_trainer(new_manager, root):
    sweep = FinalModelSweep(root, new_manager())
    sweep.trainer.train()
    TrainerSweep.save(sweep, OLD)
    sweep.run(OLD)


# --- Accelerate ---


class AccelerateLoop:
    def __init__(self, manager, **project):
        project = accelerate.utils.ProjectConfiguration(**project)
        self.accelerator = Accelerator(cpu=True, manager=manager, project_config=project)
        self.manager = manager
        model = Model()
        self.model, self.optimizer, self._loader = self.accelerator.prepare(
            model, model.configure_optimizers(), DataLoader(DATA, 8)
        )

    def steps(self):
        for batch in self._loader:
            self.accelerator.backward(self.model(**batch)["loss"])
            self.optimizer.step()
            self.optimizer.zero_grad()
            yield


class AccelerateSweep(FrameworkSweep):
    def __init__(self, root, new_manager, is_numbered):
        project = {"project_dir": str(root), "automatic_checkpoint_naming": is_numbered, "total_limit": 1}
        self._reader = AccelerateLoop(new_manager(), **project)
        self.writer = AccelerateLoop(new_manager(), **project)
        self._named = None if is_numbered else root
        super().__init__(root, self.writer.manager)

    def save(self, stamp):
        put_stamp(self.writer.model, self.writer.optimizer, stamp)
        return self.writer.accelerator.save_state(self._named) is not None

    def resume(self):
        with mock.patch.object(accelerate.Accelerator, "load_state") as load_state:
            self._reader.accelerator.load_state(self._named)
        folders = [self._named] if self._named else self.root.glob("checkpoints/checkpoint_*")
        stamps = {
            str(folder): stamp_in_folder(folder, "optimizer.bin", "random_states_0.pkl") for folder in folders
        }
        return stamps[load_state.call_args.args[0]] if load_state.called else None


@pytest.mark.parametrize("previous", [None, OLD], ids=["first", "pruning"])
def test_a_numbered_state_of_accelerate(new_manager, root, previous):
    sweep = AccelerateSweep(root, new_manager, is_numbered=True)
    steps = sweep.writer.steps()
    next(steps)
    if previous:
        sweep.save(OLD)
    next(steps)
    sweep.run(previous)
    assert [path.name for path in root.glob("checkpoints/*")] == ["checkpoint_2"]


def test_a_final_state_of_accelerate_that_replaces_another_among_other_files(new_manager, root):
    sweep = AccelerateSweep(root, new_manager, is_numbered=False)
    for _ in sweep.writer.steps():
        sweep.save(OLD)
    sweep.writer.accelerator.end_training()
    sweep.may_raise = True
    sweep.run(OLD)


class TwoRankSweep(AccelerateSweep):
    """Without sharding, the ranks do not wait for each other. One process plays rank 1, before or after rank 0."""

    first_rank = 0

    def save(self, stamp):
        written = []
        for rank in (self.first_rank, 1 - self.first_rank):
            written.append(self._save_as_rank_1() if rank else super().save(stamp))
        return all(written)

    def _save_as_rank_1(self):
        accelerator = self.writer.accelerator
        saves = accelerator._job.storage
        staging = saves.staging(self.root)

        def write_files(folder):
            folder.mkdir(exist_ok=True)
            torch.save(torch.get_rng_state(), folder / "random_states_1.pkl")

        def write(save):
            accelerator._add_files_of_rank(staging, write_files, save.progress)

        return saves.save("rank 1", write, last=False, local=True)

    def resume(self):
        stamp = super().resume()
        load(self.root / "random_states_1.pkl")
        return stamp


@pytest.mark.parametrize("first_rank", [0, 1])
@pytest.mark.variants(ci=1)
def test_a_state_of_accelerate_to_which_another_rank_adds(new_manager, root, first_rank):
    sweep = TwoRankSweep(root, new_manager, is_numbered=False)
    sweep.first_rank = first_rank
    steps = sweep.writer.steps()
    next(steps)
    sweep.save(OLD)
    next(steps)
    sweep.run(OLD)


# --- Lightning ---


class LightningSweep(FrameworkSweep):
    """``ModelCheckpoint`` replaces ``last.ckpt``, or writes the step's checkpoint and removes the previous one."""

    def __init__(self, root, trainer, replaces):
        super().__init__(root, trainer.strategy.manager)
        self._trainer = trainer
        self._saver_state = copy.deepcopy(trainer.checkpoint_callback.state_dict())
        self._replaces = replaces

    def save(self, stamp):
        trainer = self._trainer
        saver = trainer.checkpoint_callback
        saver.load_state_dict(self._saver_state)
        put_stamp(trainer.lightning_module, trainer.optimizers[0], stamp)
        save = saver._save_last_checkpoint if self._replaces else saver._save_topk_checkpoint
        save(trainer, saver._monitor_candidates(trainer))

    def resume(self):
        strategy = self._trainer.strategy
        connector = self._trainer._checkpoint_connector
        tried = []

        def start(path):
            tried.append(Path(path))
            connector._loaded_checkpoint = load(tried[-1] / "meta.pt" if tried[-1].is_dir() else tried[-1])

        strategy._resume(start)
        assert len(tried) <= 1, f"{tried[0]} is damaged"
        stamps = {path: self._stamp_in(path) for path in self.root.glob("*.ckpt")}
        return stamps[tried[0]] if tried else None

    def _stamp_in(self, path):
        if path.is_file():
            content = load(path)
            return stamp_in(content["state_dict"], content["optimizer_states"][0])
        names = ("state_dict.layer.weight", "optimizer_0.state.layer.weight.exp_avg")
        tensors = {name: torch.zeros(1, 4) for name in names}
        dcp.load(tensors, checkpoint_id=path, no_dist=True)
        # The step is in another file than the tensors. Each save has its step as its stamp.
        return stamp_of(*tensors.values(), torch.tensor(load(path / "meta.pt")["global_step"]))


@pytest.mark.parametrize(
    ("is_sharded", "previous", "replaces"),
    [
        pytest.param(False, None, False, id="first"),
        pytest.param(False, OLD, True, id="replacing"),
        pytest.param(True, OLD, False, id="sharded-pruning", marks=pytest.mark.slow),
    ],
)
def test_the_checkpoints_of_lightning(new_manager, as_rank_0, root, is_sharded, previous, replaces):
    def after_step(trainer, *_):
        if trainer.global_step == previous:
            LightningSweep(root, trainer, replaces).save(OLD)
        if trainer.global_step == NEW:
            LightningSweep(root, trainer, replaces).run(previous)

    if is_sharded:
        strategy = FaultTolerantModelParallelStrategy(
            new_manager(), data_parallel_size=1, tensor_parallel_size=1
        )
    else:
        strategy = FaultTolerantStrategy(new_manager())
    saver = ModelCheckpoint(
        root, "{step}", every_n_train_steps=100, save_last=True, enable_version_counter=False
    )
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=strategy,
        max_steps=NEW + 1,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[saver, LambdaCallback(on_train_batch_end=after_step)],
    )
    trainer.fit(Model(), DataLoader(DATA, 8), ckpt_path="last")
    assert [path.name for path in root.glob("step=*")] == ([] if replaces else [f"step={NEW}.ckpt"])


# --- Fabric ---


class FabricSweep(FrameworkSweep):
    def __init__(self, root, manager):
        super().__init__(root, manager)
        self.fabric = lightning.Fabric(accelerator="cpu", strategy=FaultTolerantStrategy(manager))
        self.fabric.launch()
        model = Model()
        self._model, self._optimizer = self.fabric.setup(model, model.configure_optimizers())
        self._file = root / "state.ckpt"
        for batch in self.fabric.setup_dataloaders(DataLoader(DATA, 32)):
            self.fabric.backward(self._model(**batch)["loss"])
            self._optimizer.step()
            self._optimizer.zero_grad()

    def save(self, stamp):
        put_stamp(self._model, self._optimizer, stamp)
        self.fabric.save(self._file, {"model": self._model, "optimizer": self._optimizer})

    def resume(self):
        """The script names the file, so there is nothing to choose."""
        if not self._file.exists():
            return None
        content = load(self._file)
        return stamp_in(content["model"], content["optimizer"])


@pytest.mark.parametrize(
    ("previous", "is_last"), [(None, False), (OLD, True)], ids=["first-periodic", "replacing-final"]
)
def test_a_save_of_fabric(new_manager, as_rank_0, root, previous, is_last):
    sweep = FabricSweep(root, new_manager())
    if previous:
        sweep.save(OLD)
    if is_last:
        sweep.fabric.strategy.end_training()
        sweep.may_raise = True
    sweep.run(previous)
