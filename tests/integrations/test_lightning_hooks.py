"""Lightning in one process: what a checkpoint has of the hooks' changes, and the loss that a commit has."""

import json

import lightning
import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from support.ports import free_port
from torch import nn
from torch.utils.data import DataLoader

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager
from torchft_plus.integrations.lightning import FaultTolerantStrategy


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
