"""A group of a Lightning job whose state is only in its checkpoint hooks: ``hooks_worker.py BATCH OPTIONS_AS_JSON``.

``replica_1`` is killed once. Each group saves what the hooks hold at the end.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader

from torchft_plus.integrations.lightning import FaultTolerantStrategy

STEPS = 40
MODE, FOLDER = sys.argv[1], Path(json.loads(sys.argv[2])["folder"])
GROUP = os.environ["REPLICA_ID"]
HAS_RETURNED = (FOLDER / "killed").exists()


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = MODE != "manual"
        self.linear, self.average, self.saves = nn.Linear(1, 1), torch.zeros(1), 0

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)

    def training_step(self, batch):
        loss = (self.linear(batch) - self.average - 1).square().mean()
        if MODE == "manual":
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
        return loss

    def on_train_batch_end(self, *_):
        self.average = 0.9 * self.average + 0.1 * self.linear.bias.detach()

    def on_save_checkpoint(self, checkpoint):
        self.saves += 1
        checkpoint["state_dict"]["average"] = self.average

    def on_load_checkpoint(self, checkpoint):
        self.average = checkpoint["state_dict"].pop("average")


class Counter(lightning.Callback):
    begun = 0

    def on_train_start(self, *_):
        if HAS_RETURNED:
            (FOLDER / "built").touch()

    def on_train_batch_start(self, *_):
        self.begun += 1

    def on_train_batch_end(self, trainer, *_):
        if HAS_RETURNED:
            (FOLDER / "back").touch()
        elif (GROUP, trainer.global_step) == ("replica_1", 3):
            (FOLDER / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        elif trainer.global_step > 5 and not (FOLDER / "back").exists():
            while not (FOLDER / "built").exists():
                time.sleep(0.05)
            time.sleep(0.5)

    def on_save_checkpoint(self, trainer, module, checkpoint):
        checkpoint["begun"] = self.begun

    def on_load_checkpoint(self, trainer, module, checkpoint):
        self.begun = checkpoint["begun"]


if __name__ == "__main__":
    torch.manual_seed(0)
    module, counter = Module(), Counter()
    lightning.Trainer(
        accelerator="cpu",
        strategy=FaultTolerantStrategy(batch=None if MODE == "manual" else MODE),
        max_steps=STEPS,
        callbacks=[counter],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(module, DataLoader(torch.linspace(-1, 1, 400)[:, None], 2))
    result = {"average": module.average.item(), "begun": counter.begun, "saves": module.saves}
    (FOLDER / f"{GROUP}.json").write_text(json.dumps(result))
