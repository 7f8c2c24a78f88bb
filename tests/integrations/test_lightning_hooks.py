"""A checkpoint that Lightning writes during its validation has what hooks have changed for training."""

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from ports import free_port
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
