"""``torchft-plus update`` on a run of three groups, judged by the weights that the run saves."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path

import forks
import pytest
import torch

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

SCRIPT = """\
import os, time
import torch
import torchft_plus
from torchft_plus.data.constant_batch import ConstantBatch

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=0.001)
manager = torchft_plus.Manager(min_replica_size=2, exact_sums=True)
manager.state.register_module("model", model)
manager.state.register_optimizer("optimizer", optimizer)

def load(shard, position):
    return torch.randn(2, 4, generator=torch.Generator().manual_seed(6 * position + shard))

def backward(rows, tokens):
    loss = (model(rows) - rows.sum(1, keepdim=True)).pow(2).sum() / tokens
    loss.backward()
    return loss

batch = ConstantBatch(manager, model, 6, load=load, count=lambda some: 2 * len(some), backward=backward)
def last_step():
    return int(open("last").read()) if os.path.exists("last") else 10**9

while manager.current_step() < last_step():
    plan = manager.start_step()
    optimizer.zero_grad()
    time.sleep(float(os.environ.get("PAUSE_S", 0)))
    if batch.run(plan).applied:
        manager.record_or_step([optimizer], optimizer.step)
torch.save(model.state_dict(), os.environ["REPLICA_ID"] + ".pt")
manager.shutdown()
"""
COMMAND = [sys.executable, forks.LAUNCHER]
SPARE = ("--launch.spare_hosts=1", "--launch.gpus_per_rank=1", "--launch.env.CUDA_VISIBLE_DEVICES=0,1,2,3")


def start(folder: Path, *more: str) -> subprocess.Popen[bytes]:
    (folder / "train.py").write_text(SCRIPT)
    words = ["run", "--replicas", "3", "--launch.folder=run", "--launch.deadline_s=400", *more, "train.py"]
    return forks.Popen([*COMMAND, *words], cwd=folder)


def commits(folder: Path) -> list[dict]:
    lines = [
        line
        for log in folder.glob("run/events/replica_*.0.jsonl")
        for line in log.read_text().split("\n")[:-1]
    ]
    return [one for one in map(json.loads, lines) if one["kind"] == "commit"]


def update(folder: Path, old: str, new: str) -> tuple[int, str]:
    assert old in SCRIPT
    (folder / "train.py").write_text(SCRIPT.replace(old, new))
    words = [*COMMAND, "update", "run", "--timeout-s", "120"]
    done = forks.run(words, cwd=folder, capture_output=True, text=True, timeout=300, check=False)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize(
    "spare", [(), pytest.param(SPARE, marks=pytest.mark.long)], ids=["standbys", "successors"]
)
def test_bad_updates_are_reverted_and_a_good_one_leaves_the_weights_unchanged(
    tmp_path: Path, spare: tuple[str, ...]
) -> None:
    updated, plain = tmp_path / "updated", tmp_path / "plain"
    updated.mkdir()
    plain.mkdir()
    keys = (
        "--launch.copy_code=true",
        "--launch.env.PAUSE_S=0.3",
        "--fault_tolerance.on_program_change=refuse",
    )
    with start(updated, *keys, *spare) as run:
        try:
            while not commits(updated):
                assert run.poll() is None
                time.sleep(0.1)
            for old, new, named in (
                ("import torch\n", "import torch(\n", "SyntaxError"),
                ("lr=0.001", "lr=0.002", "lr of the optimizer (0.001 to 0.002)"),
                ("pow(2)", "abs()", "another gradient"),
            ):
                status, output = update(updated, old, new)
                assert status == 1 and "was reverted" in output and named in output, output
            status, output = update(updated, "pow(2)", "square()")
            assert status == 0 and "All groups run version 5" in output, output
            last = max(one["step"] for one in commits(updated)) + 10
            (updated / "next").write_text(str(last))
            (updated / "next").rename(updated / "last")
            assert run.wait(120) == 0
        finally:
            run.terminate()
    counted = [one for one in commits(updated) if one["contributed"]]
    assert {one["version"] for one in counted} == {1, 5} and all(one["micro_batches"] == 6 for one in counted)
    assert [one["version"] for one in counted if one["step"] == last] == [5, 5, 5]
    reservations = json.loads((updated / "run/summary.json").read_text())["reservations"]
    assert [one for one in reservations if "version" in one or "program" in one] == [
        f"the update to version {number} was reverted" for number in (2, 3, 4)
    ]
    (plain / "last").write_text(str(last))
    with start(plain) as run:
        assert run.wait() == 0
    torch.testing.assert_close(
        *(torch.load(one / "replica_0.pt") for one in (updated, plain)), rtol=0, atol=0
    )
