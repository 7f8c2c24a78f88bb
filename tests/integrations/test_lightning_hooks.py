"""What a checkpoint and a returning group have of the changes that Lightning's hooks make, and the loss of a commit."""

import json
import logging
import threading

import lightning
import pytest
import torch
from forked_groups import run
from lightning.pytorch.callbacks import ModelCheckpoint
from support.ports import free_port
from torch import nn
from torch.utils.data import DataLoader

from lighthouse.common.messages import Head
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager
from torchft_plus.core.manager.job.saves.restore_point import RestorePoint
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.state.errors import NotKeptError, UnsupportedStateError
from torchft_plus.integrations.lightning import FaultTolerantStrategy
from torchft_plus.scripting.checkpoints.folder_writer import FolderWriter


class Staged(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.first, self.dropout, self.scale, self.seen = nn.Linear(1, 1), nn.Dropout(), 1.0, []

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def on_train_epoch_start(self):
        self.scale *= 0.5
        if self.current_epoch == 0:
            self.dropout.eval()

    def training_step(self, batch):
        self.seen.append((self.global_step, self.scale, self.first.training, self.dropout.training))
        return self.first(batch).mean()

    def validation_step(self, batch):
        pass


def test_a_job_resumes_within_an_epoch_with_the_modes_and_attributes_of_training(tmp_path, monkeypatch):
    place = {"RANK": 0, "LOCAL_RANK": 0, "WORLD_SIZE": 1, "MASTER_ADDR": "127.0.0.1", "NUM_REPLICA_GROUPS": 1}
    for variable, value in place.items():
        monkeypatch.setenv(variable, str(value))

    def fit(checkpoint):
        monkeypatch.setenv("MASTER_PORT", str(free_port()))
        module, data = Staged(), DataLoader(torch.ones(4, 1))
        with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
            manager = Manager(
                lighthouse_addr=lighthouse.address(), replica_id="replica_0", handle_sigterm=False
            )
            trainer = lightning.Trainer(
                accelerator="cpu",
                strategy=FaultTolerantStrategy(manager),
                max_epochs=3,
                val_check_interval=2,
                callbacks=[ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, save_on_train_epoch_end=False)],
                logger=False,
                enable_progress_bar=False,
                enable_model_summary=False,
            )
            try:
                trainer.fit(module, data, data, ckpt_path=checkpoint)
            finally:
                manager.shutdown()
                torch.distributed.destroy_process_group()
        return module.seen

    expected = [(step, 0.5 ** (step // 4 + 1), True, False) for step in range(12)]
    assert fit(None) == expected
    assert fit(tmp_path / "step=6.ckpt") == expected[6:]


class LossIsTheBatch(Staged):
    def training_step(self, batch):
        return 0 * self.first(batch).mean() + batch.mean()


@pytest.mark.parametrize(
    ("batch", "groups", "means"), [("constant", 2, [1.5, 4.5]), ("wait", 1, [0.5, 2.5, 4.5])]
)
def test_a_commit_has_the_mean_loss_of_the_accumulated_batches(tmp_path, monkeypatch, batch, groups, means):
    place = {
        "RANK": 0,
        "LOCAL_RANK": 0,
        "WORLD_SIZE": 1,
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": free_port(),
    }
    for variable, value in (place | {"NUM_REPLICA_GROUPS": groups, "TORCHFT_PLUS_EVENTS": tmp_path}).items():
        monkeypatch.setenv(variable, str(value))
    data = torch.arange(6.0)[:, None]
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        manager = Manager(lighthouse_addr=lighthouse.address(), replica_id="replica_0", handle_sigterm=False)
        trainer = lightning.Trainer(
            accelerator="cpu",
            strategy=FaultTolerantStrategy(manager, batch=batch),
            max_epochs=1,
            accumulate_grad_batches=2,
            default_root_dir=tmp_path,
            barebones=True,
        )
        sampler = torch.utils.data.DistributedSampler(data, groups, 0, shuffle=False)
        try:
            trainer.fit(LossIsTheBatch(), DataLoader(data, sampler=sampler))
        finally:
            manager.shutdown()
            torch.distributed.destroy_process_group()
    events = map(json.loads, (tmp_path / "replica_0.0.jsonl").read_text().splitlines())
    assert [event["loss"] for event in events if event["kind"] == "commit"] == pytest.approx(means)


class Saving(Staged):
    def __init__(self, encoder, extra):
        super().__init__()
        self.save_hyperparameters("encoder", logger=False)
        self.extra, self.saves, self.loaded = extra, 0, None

    def on_save_checkpoint(self, checkpoint):
        self.saves += 1
        del checkpoint["state_dict"]["first.bias"]
        checkpoint["state_dict"]["extra"] = self.extra
        checkpoint["encoder"] = self.hparams.encoder

    def on_load_checkpoint(self, checkpoint):
        self.loaded = checkpoint


@pytest.fixture
def fit(monkeypatch):
    """``fit(module)`` takes 20 steps as a job's only group, and returns its registered state."""
    place = {"RANK": 0, "LOCAL_RANK": 0, "WORLD_SIZE": 1, "MASTER_ADDR": "127.0.0.1", "NUM_REPLICA_GROUPS": 1}
    for variable, value in (place | {"MASTER_PORT": free_port()}).items():
        monkeypatch.setenv(variable, str(value))

    def fit(module):
        with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
            manager = Manager(
                lighthouse_addr=lighthouse.address(), replica_id="replica_0", handle_sigterm=False
            )
            strategy = FaultTolerantStrategy(manager)
            trainer = lightning.Trainer(accelerator="cpu", strategy=strategy, max_epochs=1, barebones=True)
            try:
                trainer.fit(module, DataLoader(torch.ones(20, 1)))
            finally:
                manager.shutdown()
                torch.distributed.destroy_process_group()
        return manager.state

    return fit


def test_the_checkpoint_hooks_do_not_run_in_each_step_and_see_a_whole_checkpoint(fit):
    """The hyperparameter cannot be sent, and need not be."""
    module = Saving(logging.Formatter(), {"stage": 2})
    source = fit(module).sources["checkpoint hooks"]
    assert module.saves == 2 and module.loaded is None
    sent = source.read()
    source.apply_tree(json.loads(json.dumps(sent.tree)), lambda name: sent.entries[name].tensor)
    loaded = module.loaded
    assert not source.lost and not sent.entries
    assert list(loaded["state_dict"]) == ["first.weight", "extra"] and loaded["state_dict"]["extra"] == {
        "stage": 2
    }
    assert (loaded["global_step"], loaded["encoder"]) == (20, module.hparams.encoder) and loaded[
        "optimizer_states"
    ]


def test_a_save_that_is_taken_over_calls_no_checkpoint_hook(fit):
    module = Saving(None, {"stage": 2})
    with RestorePoint(fit(module), Head(), {}, ()).objects_restored():
        assert module.saves == 2 and module.loaded is None


def test_a_stop_within_a_step_saves_the_state_without_the_hooks_entries(fit):
    class Stopped(Saving):
        def on_before_backward(self, loss):
            if self.global_step == 5:
                writer = FolderWriter(job_of(self.trainer.strategy.manager), "stop")
                self.snapshot = writer.snapshot(within_step=True)

    fit(module := Stopped(None, {"stage": 2}))
    assert module.snapshot.entries and "checkpoint hooks" not in module.snapshot.trees


def test_a_request_that_reaches_one_rank_between_two_steps_calls_no_checkpoint_hook(fit):
    module = Saving(None, {"stage": 2})
    state = fit(module)
    with pytest.raises(NotKeptError):
        state.snapshot_of_boundary()
    assert module.saves == 2


def test_a_hook_that_renames_the_weights_does_not_send_them_again(fit):
    class Renaming(Saving):
        def on_save_checkpoint(self, checkpoint):
            checkpoint["state_dict"] = {f"new.{key}": one for key, one in checkpoint["state_dict"].items()}

    source = fit(module := Renaming(None, None)).sources["checkpoint hooks"]
    sent = source.read()
    source.apply_tree(sent.tree, sent.entries.__getitem__)
    assert not sent.entries and module.loaded["state_dict"]["new.first.weight"] is module.first.weight


@pytest.mark.policy("state_not_restored")
def test_an_entry_that_cannot_be_sent_is_refused_before_the_first_step(fit):
    module = Saving(None, threading.Lock())
    with pytest.raises(UnsupportedStateError, match=r"what on_save_checkpoint saves: .*/extra is a _thread"):
        fit(module)
    assert not module.seen


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.timeout(600)
@pytest.mark.parametrize("batch", ["constant", "wait", "manual"])
def test_a_killed_group_returns_with_what_the_checkpoint_hooks_restore(tmp_path, batch):
    run(tmp_path, "hooks_worker.py", batch)
    stayed, returned = (json.loads((tmp_path / f"replica_{group}.json").read_text()) for group in (0, 1))
    assert (tmp_path / "back").exists()
    assert (returned["average"], returned["begun"]) == (stayed["average"], stayed["begun"])
    assert stayed["begun"] == 40
    if batch == "constant":
        assert stayed["saves"] <= 4
