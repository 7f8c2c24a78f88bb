"""``torchft-plus update`` on a run of three groups, judged by the weights that the run saves."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from support import forks
from support.summaries import texts_of

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

SCRIPT = """\
import os, time
import torch
import torchft_plus
from torchft_plus.core.data.constant_batch import ConstantBatch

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


def start(folder: Path, *more: str, script: str = SCRIPT) -> subprocess.Popen[bytes]:
    (folder / "train.py").write_text(script)
    words = ["run", "--replicas", "3", "--launch.folder=run", "--launch.deadline_s=400", *more, "train.py"]
    return forks.Popen([*COMMAND, *words], cwd=folder)


def commits(folder: Path) -> list[dict]:
    lines = [
        line
        for log in folder.glob("run/events/replica_*.0.jsonl")
        for line in log.read_text().split("\n")[:-1]
    ]
    return [one for one in map(json.loads, lines) if one["kind"] == "commit"]


def update(folder: Path, old: str, new: str, script: str = SCRIPT) -> tuple[int, str]:
    assert old in script
    (folder / "train.py").write_text(script.replace(old, new))
    words = [*COMMAND, "update", "run", "--timeout-s", "120"]
    done = forks.run(words, cwd=folder, capture_output=True, text=True, timeout=300, check=False)
    return done.returncode, done.stdout + done.stderr


def bad_updates_are_reverted_and_a_good_one_leaves_the_weights_unchanged(tmp_path: Path) -> None:
    updated, plain = tmp_path / "updated", tmp_path / "plain"
    updated.mkdir()
    plain.mkdir()
    keys = (
        "--launch.copy_code=true",
        "--launch.env.PAUSE_S=0.3",
        "--fault_tolerance.on_program_change=refuse",
    )
    with start(updated, *keys) as run:
        try:
            while not commits(updated):
                assert run.poll() is None
                time.sleep(0.1)
            for old, new, named in (
                ("lr=0.001", "lr=0.002", "lr of the optimizer (0.001 to 0.002)"),
                ("pow(2)", "abs()", "another gradient"),
            ):
                status, output = update(updated, old, new)
                assert status == 1 and "was reverted" in output and named in output, output
            status, output = update(updated, "pow(2)", "square()")
            assert status == 0 and "All groups run version 4" in output, output
            last = max(one["step"] for one in commits(updated)) + 10
            (updated / "next").write_text(str(last))
            (updated / "next").rename(updated / "last")
            assert run.wait(120) == 0
        finally:
            run.terminate()
    counted = [one for one in commits(updated) if one["contributed"]]
    assert {one["version"] for one in counted} == {1, 4} and all(one["micro_batches"] == 6 for one in counted)
    assert [one["version"] for one in counted if one["step"] == last] == [4, 4, 4]
    summary = json.loads((updated / "run/summary.json").read_text())
    assert texts_of(summary, "update_not_applied", "update_left_traces", "other_program") == [
        f"the update to version {number} was reverted" for number in (2, 3)
    ]
    (plain / "last").write_text(str(last))
    with start(plain) as run:
        assert run.wait() == 0
    torch.testing.assert_close(
        *(torch.load(one / "replica_0.pt") for one in (updated, plain)), rtol=0, atol=0
    )


CONFIGURED = SCRIPT.replace("pow(2)", "abs().pow(POWER)").replace(
    "torch.manual_seed(0)",
    """torch.manual_seed(0)
POWER = float(open("power.yaml").read()) * float(open("factor.txt").read())""",
)


def wait_for(run: subprocess.Popen[bytes], condition: Callable[[], object]) -> None:
    while not condition():
        assert run.poll() is None
        time.sleep(0.1)


def launcher_log(folder: Path) -> str:
    return (folder / "run/events/launcher.jsonl").read_text()


def finish(folder: Path, run: subprocess.Popen[bytes], status: int = 0) -> tuple[int, list[str]]:
    """End the run once all groups contribute on version 1. Return its last step, and the verdict about updates."""
    since = max(one["step"] for one in commits(folder))

    def contributors() -> list[dict]:
        return [
            one
            for one in commits(folder)
            if one["step"] > since and one["contributed"] and one["version"] == 1
        ]

    wait_for(run, lambda: len({one["process"] for one in contributors()}) == 3)
    last = max(one["step"] for one in commits(folder)) + 10
    (folder / "next").write_text(str(last))
    (folder / "next").rename(folder / "last")
    assert run.wait(120) == status
    summary = json.loads((folder / "run/summary.json").read_text())
    return last, texts_of(summary, "update_not_applied", "update_left_traces", "other_program")


def assert_trained_by_torch_alone(folder: Path, steps: int) -> None:
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.001)
    for step in range(steps):
        seeds = range(6 * step, 6 * step + 6)
        rows = torch.cat([torch.randn(2, 4, generator=torch.Generator().manual_seed(seed)) for seed in seeds])
        optimizer.zero_grad()
        (model(rows) - rows.sum(1, keepdim=True)).pow(2).mean().backward()
        optimizer.step()
    torch.testing.assert_close(torch.load(folder / "replica_0.pt"), model.state_dict(), rtol=0, atol=1e-5)


def a_group_returns_with_the_old_configuration_and_only_after_an_audit(tmp_path: Path) -> None:
    (tmp_path / "power.yaml").write_text("2")
    (tmp_path / "factor.txt").write_text("1")
    keys = ("--launch.copy_code=true", "--launch.env.PAUSE_S=0.2", "--launch.max_restarts=30")
    with start(tmp_path, *keys, script=CONFIGURED) as run:
        try:
            wait_for(run, lambda: len({one["process"] for one in commits(tmp_path)}) == 3)
            (tmp_path / "power.yaml").write_text("1")
            (tmp_path / "factor.txt").write_text("1.5")  # No version includes this file.
            status, output = update(tmp_path, "POWER", "POWER", CONFIGURED)
            assert status == 1 and "another gradient" in output, output
            wait_for(run, lambda: "returned after a revert" in launcher_log(tmp_path))
            (tmp_path / "next").write_text("1")
            (tmp_path / "next").rename(tmp_path / "factor.txt")
            last, verdict = finish(tmp_path, run)
        finally:
            run.terminate()
    assert verdict == ["the update to version 2 was reverted"]
    assert_trained_by_torch_alone(tmp_path, last)


def a_version_that_crashes_repeatedly_after_its_update_is_reverted(tmp_path: Path) -> None:
    save = """\
    if os.path.exists("save") and manager.current_step() % 5 == 0:
        manager.save_checkpoint("checkpoints")
        assert not ("good" == "bad" and "replica_1" in os.environ["REPLICA_ID"])
torch.save("""
    script = SCRIPT.replace("torch.save(", save).replace(
        "while ", 'manager.load_checkpoint("checkpoints")\nwhile '
    )
    with start(tmp_path, "--launch.copy_code=true", "--launch.env.PAUSE_S=0.2", script=script) as run:
        try:
            wait_for(run, lambda: commits(tmp_path))
            status, output = update(tmp_path, '"good"', '"bad"', script)
            assert status == 0, output
            (tmp_path / "save").touch()
            wait_for(run, lambda: "was reverted" in launcher_log(tmp_path))
            last, verdict = finish(tmp_path, run, status=9)
        finally:
            run.terminate()
    (text,) = verdict
    assert text.startswith(
        "the update to version 2 was reverted, and that version's gradients are in the result"
    )
    assert_trained_by_torch_alone(tmp_path, last)


def an_update_that_adds_clipping_is_told_to_stop_and_resume(tmp_path: Path) -> None:
    with start(tmp_path, "--launch.copy_code=true", "--launch.env.PAUSE_S=0.2", *SPARE) as run:
        try:
            wait_for(run, lambda: commits(tmp_path))
            clipped = (
                "torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01)\n        manager.record_or_step"
            )
            status, output = update(tmp_path, "manager.record_or_step", clipped)
            assert status == 1 and "cannot change gradient clipping" in output, output
            last, _ = finish(tmp_path, run)
        finally:
            run.terminate()
    assert_trained_by_torch_alone(tmp_path, last)


@pytest.mark.variants(ci=0, long=1)
@pytest.mark.parametrize(
    "play",
    [
        bad_updates_are_reverted_and_a_good_one_leaves_the_weights_unchanged,
        a_group_returns_with_the_old_configuration_and_only_after_an_audit,
        a_version_that_crashes_repeatedly_after_its_update_is_reverted,
        an_update_that_adds_clipping_is_told_to_stop_and_resume,
    ],
)
def test_a_bad_update_is_reverted(tmp_path: Path, play: Callable[[Path], None]) -> None:
    play(tmp_path)
