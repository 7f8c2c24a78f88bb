"""A training script that knows nothing of torchft_plus: ``unmodified_script.py PACKAGE FOLDER``.

Under the launcher, replica_0 dies once in step 3, and the other group waits in step 6 until it is back.
"""

import importlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

package, folder = sys.argv[1], Path(sys.argv[2])
group = os.environ.get("REPLICA_ID")
torch.manual_seed(0)
net = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
data = [{"x": row, "labels": row.sum(0, keepdim=True)} for row in torch.randn(190, 4)]
died, back = folder / f"died-{os.environ.get('RANK')}", folder / "back"
if group == "replica_0" and (folder / "died-0").exists():
    back.touch()


def loss_at(step, x, labels):
    if (group, os.environ.get("RANK"), step) == ("replica_0", "0", 3) and not died.exists():
        died.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    deadline = time.monotonic() + 200
    while (group, step) == ("replica_1", 6) and not back.exists() and time.monotonic() < deadline:
        time.sleep(0.05)
    return (net(x) - labels).abs().mean()


if package == "transformers":
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class OwnLog(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if args.should_save:
                with (folder / "steps").open("a") as file:
                    print(state.global_step, file=file)

    class OwnTrainer(Trainer):
        def compute_loss(self, model, inputs, **_):
            return 3 * model(self.state.global_step, **inputs)

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net = net

        def forward(self, step, x, labels):
            return loss_at(step, x, labels)

    arguments = TrainingArguments(
        str(folder), per_device_train_batch_size=4, learning_rate=0.01, use_cpu=True, ddp_backend="gloo"
    )
    trainer = OwnTrainer(Model(), arguments, train_dataset=data, callbacks=[OwnLog])
    trainer.train()
    is_writer = trainer.is_world_process_zero()
else:
    lightning = importlib.import_module(package)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return loss_at(self.global_step, **batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

    lightning.seed_everything(0)
    devices = "auto" if group else int(os.environ["WORLD_SIZE"])
    trainer = lightning.Trainer(accelerator="cpu", devices=devices, max_epochs=3, default_root_dir=folder)
    trainer.fit(Module(), DataLoader(data, batch_size=4, shuffle=True))
    is_writer = trainer.is_global_zero
if is_writer:
    torch.save(net.state_dict(), folder / "weights.pt")
