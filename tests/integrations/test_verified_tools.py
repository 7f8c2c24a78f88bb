"""``torchft-plus verify --patch-trainers`` compares an unchanged script with the stock job."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from torch.distributed import TCPStore

from torchft_plus.launch.host.rank_environment import patching_path
from torchft_plus.process.recorder_notes import NOTES, VARIABLE, Brief
from torchft_plus.verify.rehearsal import one_job

STEPS = "batches, losses, gradient norms, learning rates"
SCRIPT = """
import os, sys, torch
torch.manual_seed(0)
net, rows = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(4, 1)), torch.randn(800, 4)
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
        (
            "transformers",
            "fixed",
            0,
            f"Safe: the stock job has the same settings, {STEPS}, file names, and weights",
        ),
        (
            "lightning",
            "fixed",
            0,
            f"Safe: the stock job has the same settings, {STEPS}, file names, and weights",
        ),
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


STOPS_EARLY = {
    "transformers": """
class Stop(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        control.should_save, control.should_training_stop = True, state.global_step == 4

transformers.trainer.DEFAULT_CALLBACKS.append(Stop)
""",
    "lightning": """
def stop(self, *args):
    self.trainer.save_checkpoint("out/step.ckpt")
    self.trainer.should_stop = self.global_step == 4

lightning.LightningModule.on_train_batch_end = stop
""",
}


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("package", STOPS_EARLY)
def test_the_stock_job_of_a_rehearsal_saves_nothing_even_if_it_stops_early(package, tmp_path):
    (tmp_path / "train.py").write_text(f"import {package}\n{STOPS_EARLY[package]}{SCRIPT}")
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    rank = {
        "WORLD_SIZE": "1",
        "LOCAL_WORLD_SIZE": "1",
        "RANK": "0",
        "LOCAL_RANK": "0",
        "REPLICA_ID": "replica_0",
        VARIABLE: Brief(0, port=store.port).text(),
        **patching_path(os.environ),
    }
    subprocess.run(
        [
            sys.executable,
            "-m",
            one_job.__name__,
            "1",
            str(store.port),
            "python",
            "train.py",
            package,
            "fixed",
        ],
        cwd=tmp_path,
        env=os.environ | rank | {"TORCHFT_LIGHTHOUSE": "127.0.0.1:1"},
        check=True,
        timeout=560,
    )
    assert store.check([NOTES]) and store.get(NOTES).count(b"began_s") == 4
    assert [path.name for path in tmp_path.rglob("*") if path.is_file()] == ["train.py"]


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_rehearsal_of_lightning_passes_with_two_ranks_in_a_group(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT.replace("max_epochs=3", "max_epochs=100_000, devices=2"))
    preload = '--launch.preload=["torchft_plus.preload", "torchft_plus.integrations.lightning"]'
    options = ["--rehearse", "--patch-trainers", "--replicas=2", "--ranks-per-replica=2", "--autosave=saves"]
    done = subprocess.run(
        [sys.executable, "-m", "torchft_plus", "verify", *options, preload, "train.py", "lightning", "fixed"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])},
        capture_output=True,
        text=True,
        timeout=1700,
    )
    assert done.returncode == 0 and "Passed:" in done.stdout, done.stdout + done.stderr[-3000:]
    assert f"The stock job has the same planned steps, {STEPS}." in done.stdout, done.stdout
    assert re.search(r"usual step +\S+ s \(\S+ x\) +\S+ s", done.stdout), done.stdout


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_rehearsal_of_a_trainer_names_the_step_from_which_its_loss_differs(tmp_path):
    factor = '(1 if trainer.state.global_step < 4 else 1 + ("TORCHFT_PLUS_STOCK_JOB" in os.environ))'
    script = SCRIPT.replace('{"loss": ', f'{{"loss": {factor} * ')
    (tmp_path / "train.py").write_text(script.replace("use_cpu=True", "use_cpu=True, max_steps=100_000"))
    options = ["--rehearse", "--patch-trainers", "--replicas=2"]
    done = subprocess.run(
        [sys.executable, "-m", "torchft_plus", "verify", *options, "train.py", "transformers", "fixed"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])},
        capture_output=True,
        text=True,
        timeout=1700,
    )
    print(done.stdout, done.stderr[-3000:])
    assert done.returncode == 7 and "Not stock: step 5 is the first that differs: the loss" in done.stdout
