"""``torchft-plus verify --patch-trainers`` compares an unchanged script with the stock job."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support import forks
from support.seeding import FIRST_SEED
from torch.distributed import TCPStore

from torchft_plus.core.launch.host.rank_environment import patching_path
from torchft_plus.core.process.recorder_notes import NOTES, VARIABLE, RecorderSettings
from torchft_plus.core.recording import channel
from torchft_plus.tools.verify.rehearsal import one_job

FORKED_VERIFY = str(forks.ROOT / "tests/torchft_plus/tools/verify/forked_verify.py")
STEPS = "batches, losses, gradient norms, learning rates"
SCRIPT = """
import os, sys, torch
torch.manual_seed(0)
net, rows = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(4, 1)), torch.randn(800, 4)
data = [{"x": row, "labels": row.sum(0, keepdim=True)} for row in rows]
accumulate = 2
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


def verify(folder, script, package, *options):
    (folder / "train.py").write_text(script)
    preload = f'--launch.preload=["torchft_plus.preload", "torchft_plus.integrations.{package}"]'
    launcher = forks.LAUNCHER if "--rehearse" in options else FORKED_VERIFY
    command = [sys.executable, launcher, "verify", "--patch-trainers", "--replicas=2", *options]
    return forks.run(
        [*command, preload, "train.py", package],
        preload=forks.FRAMEWORKS,
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])},
        capture_output=True,
        text=True,
        timeout=800,
    )


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("own_state_folder")
def test_a_lightning_script_that_trains_as_under_torchrun_is_safe(tmp_path):
    done = verify(tmp_path, SCRIPT, "lightning", "--steps=40")
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]
    assert f"same settings, {STEPS}, file names, and weights" in done.stdout, done.stdout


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
@pytest.mark.parametrize("package", [[*STOPS_EARLY][FIRST_SEED % 2]])
def test_the_stock_job_of_a_rehearsal_saves_nothing_even_if_it_stops_early(package, tmp_path):
    (tmp_path / "train.py").write_text(f"import {package}\n{STOPS_EARLY[package]}{SCRIPT}")
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    rank = {
        "WORLD_SIZE": "1",
        "LOCAL_WORLD_SIZE": "1",
        "RANK": "0",
        "LOCAL_RANK": "0",
        "REPLICA_ID": "replica_0",
        VARIABLE: RecorderSettings(0, port=store.port).text(),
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
        ],
        cwd=tmp_path,
        env=os.environ | rank | {"TORCHFT_LIGHTHOUSE": "127.0.0.1:1"},
        check=True,
        timeout=560,
    )
    assert (
        store.check([NOTES]) and channel.received(RecorderSettings(0), store.get(NOTES)).count("began_s") == 4
    )
    assert [path.name for path in tmp_path.rglob("*") if path.is_file()] == ["train.py"]


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("own_state_folder")
def test_the_rehearsal_of_a_trainer_names_the_step_from_which_its_loss_differs(tmp_path):
    factor = '(1 if trainer.state.global_step < 4 else 1 + ("TORCHFT_PLUS_STOCK_JOB" in os.environ))'
    script = SCRIPT.replace('{"loss": ', f'{{"loss": {factor} * ')
    script = script.replace("use_cpu=True", "use_cpu=True, max_steps=100_000")
    done = verify(tmp_path, script, "transformers", "--rehearse")
    assert done.returncode == 7, done.stdout + done.stderr[-3000:]
    assert "step 5 is the first that differs: the loss" in done.stdout, done.stdout
