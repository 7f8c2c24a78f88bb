"""Writes the autosave folder that a crashed job of a release leaves, with the undisturbed job as the oracle.

    PYTHONPATH=CHECKOUT python tests/compat/stored_autosave.py tests/compat/fixtures/RELEASE

An autosave belongs to one command, so the job runs in a process of its own.
"""

import json
import os
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import torch
from stored_jobs import SAVED_STEP, loss_of, make_model, weights_of
from stored_state import lone_manager, pack
from torch.utils.data import DataLoader

from torchft_plus import prepare
from torchft_plus.scripting.autosave.autosave import autosave_of

STEPS = 9


class Curriculum:
    def __init__(self):
        self.level = 0

    def __len__(self):
        return 12

    def __getitem__(self, index):
        return index + self.level


class MemoryBank(torch.nn.Module):
    """Its forward writes a non-persistent buffer, on which the later gradients depend."""

    def __init__(self):
        super().__init__()
        self.register_buffer("seen", torch.zeros(1).double(), persistent=False)

    def forward(self, outputs):
        shifted = outputs + self.seen
        self.seen += outputs.detach().mean() / 10
        return shifted


def job():
    """With FROZEN, the autosave omits a large frozen tensor. Without it, the script changes its data, since 0.5.0.

    With BANK, the autosave has a non-persistent buffer, since 0.6.0.
    """
    with lone_manager(autosave="autosave") as manager:
        net = make_model()
        net[0].requires_grad_(False)
        if "FROZEN" in os.environ:
            net.table = torch.nn.Parameter(torch.ones(2048).double(), requires_grad=False)
        if "BANK" in os.environ:
            net.append(MemoryBank())
        data = Curriculum()
        parts = (
            net,
            torch.optim.AdamW(net[2].parameters(), 0.05),
            DataLoader(data, 2, shuffle=True),
        )
        model, optimizer, loader = prepare(manager, *parts, batch="constant", virtual_groups=2)
        steps = []
        for step in loader.steps(STEPS):
            for numbers in step:
                loss_of(model, numbers).backward()
            optimizer.step()
            steps.append(step.number)
            if step.number == 1 and "FROZEN" not in os.environ:
                data.level = 5
            if "CRASH" in os.environ and len(steps) == SAVED_STEP - 1:
                autosave_of(manager).hasten()
            if "CRASH" in os.environ and len(steps) == SAVED_STEP + 1:
                for thread in threading.enumerate():
                    if thread.name in ("checkpoint-writer", "storage-reader"):
                        thread.join(100)
                os._exit(0)
    Path("observed.json").write_text(json.dumps({"steps": steps, "weights": weights_of(net)}))


def run_job(folder, **variables):
    environment = os.environ | {"NUM_REPLICA_GROUPS": "1", **variables}
    subprocess.run([sys.executable, __file__, "job"], cwd=folder, env=environment, check=True, timeout=200)


def write_autosave(variables):
    run_job(".", **variables)
    Path("observed.json").rename("expected.json")
    run_job(".", CRASH="1", **variables)
    # The dead job's claim names this machine, and on another one the next launch would wait for it.
    for claims in list(Path().rglob(".torchft_plus/owner")):
        shutil.rmtree(claims)


if __name__ == "__main__":
    if sys.argv[1] == "job":
        job()
    else:
        # An autosave names each variable whose value is a number, and a fixture must not describe this machine.
        for name in [name for name, value in os.environ.items() if value.isdigit()]:
            del os.environ[name]
        pack(Path(sys.argv[1]).resolve() / "autosave.tar.xz", write_autosave, {})
        pack(Path(sys.argv[1]).resolve() / "autosave_frozen.tar.xz", write_autosave, {"FROZEN": "1"})
        pack(Path(sys.argv[1]).resolve() / "autosave_bank.tar.xz", write_autosave, {"BANK": "1"})
