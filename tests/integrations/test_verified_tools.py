"""``torchft-plus verify --patch-trainers`` compares an unchanged script with the stock job."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import os, sys, torch
torch.manual_seed(0)
net, rows = torch.nn.Linear(4, 1), torch.randn(800, 4)
data = [{"x": row, "labels": row.sum(0, keepdim=True)} for row in rows]
accumulate = 4 // (int(os.environ["WORLD_SIZE"]) if sys.argv[2] == "derived" else 2)
if sys.argv[1] == "transformers":
    import transformers

    class Model(torch.nn.Sequential):
        def forward(self, x, labels):
            return {"loss": (self[0](x) - labels).square().mean()}

    arguments = transformers.TrainingArguments(
        "out", use_cpu=True, per_device_train_batch_size=2, gradient_accumulation_steps=accumulate, learning_rate=0.01
    )
    trainer = transformers.Trainer(Model(net), arguments, train_dataset=data)
    trainer.train()
    trainer.save_model()
else:
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return (self.net(batch["x"]) - batch["labels"]).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    module = Module()
    module.net = net
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=3, accumulate_grad_batches=accumulate, logger=False)
    trainer.fit(module, torch.utils.data.DataLoader(data, batch_size=2))
    trainer.save_checkpoint("out/final.ckpt")
"""


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("package", "accumulation", "status", "text"),
    [
        ("transformers", "derived", 7, "Set gradient_accumulation_steps to 2."),
        ("transformers", "fixed", 0, "Safe: the stock job has the same settings, batches and files"),
        ("lightning", "fixed", 0, "Safe: the stock job has the same settings, batches and files"),
    ],
)
def test_only_a_script_that_trains_as_under_torchrun_is_safe(package, accumulation, status, text, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    preload = f'--launch.preload=["torchft_plus.preload", "torchft_plus.integrations.{package}"]'
    command = [
        sys.executable,
        "-m",
        "torchft_plus",
        "verify",
        "--patch-trainers",
        "--replicas=2",
        "--steps=40",
    ]
    done = subprocess.run(
        [*command, preload, "train.py", package, accumulation],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])},
        capture_output=True,
        text=True,
        timeout=1700,
    )
    assert done.returncode == status and text in done.stdout, done.stdout + done.stderr[-3000:]
