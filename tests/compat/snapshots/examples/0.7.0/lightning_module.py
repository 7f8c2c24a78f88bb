"""A LightningModule with checkpoints. Only the strategy differs from a DDP script.

torchft-plus run configs/frameworks.toml --launch.command '["python", "docs/examples/lightning_module.py"]'
"""

import os

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from torchft_plus.integrations.lightning import FaultTolerantStrategy


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 1))

    def training_step(self, batch):
        inputs, targets = batch
        loss = nn.functional.mse_loss(self.net(inputs), targets)
        self.log("loss", loss, prog_bar=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


lightning.seed_everything(0)
points = torch.randn(4_000, 16)
loader = DataLoader(TensorDataset(points, points.sum(dim=1, keepdim=True)), batch_size=8, shuffle=True)
trainer = lightning.Trainer(
    strategy=FaultTolerantStrategy(),
    max_epochs=4,
    default_root_dir=os.environ.get("CHECKPOINTS", "outputs/lightning_module"),
    callbacks=[ModelCheckpoint(save_last=True)],
)
trainer.fit(Regression(), loader, ckpt_path="last")  # starts from scratch if there is no checkpoint
