"""docs/examples/train.py loses a group, is stopped and resumed as a whole, and learns what an undisturbed process learns."""

from __future__ import annotations

import importlib.util
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import torch
from support import forks
from support.launching import eventually
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler

ROOT = Path(__file__).parents[4]
GROUPS = 3
TOLERANCE = 0.005
"""Of the validation loss at the end, which begins at 1.1: averages are summed in another order than in one process."""


def example() -> ModuleType:
    spec = importlib.util.spec_from_file_location("train_example", ROOT / "docs" / "examples" / "train.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules["train_example"] = module
    spec.loader.exec_module(module)
    return module


def undisturbed(train: Any) -> nn.Module:
    """Return what one process learns from the batches of a DDP job of three ranks, in torch alone."""
    model, data = train.make_model(), train.Spirals(0, train.SAMPLES)
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
    scheduler = train.make_scheduler(optimizer)
    samplers = [DistributedSampler(data, GROUPS, rank) for rank in range(GROUPS)]
    for epoch in range(train.EPOCHS):
        for sampler in samplers:
            sampler.set_epoch(epoch)
        ranks = [list(DataLoader(data, train.BATCH_SIZE, sampler=sampler)) for sampler in samplers]
        for first in range(0, len(ranks[0]), train.ACCUMULATE):
            optimizer.zero_grad()
            for points, labels in (
                one for batches in ranks for one in batches[first : first + train.ACCUMULATE]
            ):
                with torch.autocast("cpu", dtype=torch.bfloat16):
                    loss = cross_entropy(model(points), labels)
                (loss / train.ACCUMULATE / GROUPS).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
    return model


def launch(folder: Path, checkpoints: Path) -> subprocess.Popen[str]:
    command = [sys.executable, forks.LAUNCHER, "run", "configs/train.toml"]
    overrides = ["--launch.folder", str(folder), "--launch.deadline_s", "900"]
    return forks.Popen(
        [*command, *overrides],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT), "CHECKPOINTS": str(checkpoints)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def came_back(folder: Path) -> bool:
    """The group that was killed is in sync again, and has committed some steps since."""
    path = folder / "events" / "replica_1.0.jsonl"
    if not path.exists():
        return False
    kinds = [json.loads(line)["kind"] for line in path.read_text().splitlines() if line.endswith("}")]
    return (
        kinds.count("start") == 2
        and "in_sync" in kinds
        and kinds[kinds.index("in_sync") :].count("commit") > 25
    )


@pytest.mark.e2e
@pytest.mark.timeout(1800)
@pytest.mark.long
def test_the_training_example_is_killed_stopped_and_resumed(tmp_path: Path) -> None:
    train, checkpoints = example(), tmp_path / "checkpoints"
    first = launch(tmp_path / "first", checkpoints)
    try:
        eventually(lambda: came_back(tmp_path / "first"), 600)
        first.send_signal(signal.SIGINT)  # the whole job is stopped ...
        output, _ = first.communicate(timeout=120)
        assert first.returncode == 128 + signal.SIGINT, output
    finally:
        first.kill()
    assert list(checkpoints.glob("step-*/rank-0.safetensors"))

    second = launch(tmp_path / "second", checkpoints)  # ... and resumed
    try:
        output, _ = second.communicate(timeout=900)
    finally:
        second.kill()
    assert second.returncode == 0, output
    summary = json.loads((tmp_path / "second" / "summary.json").read_text())
    assert summary["failures"] == [], "the kill of an earlier step was repeated"
    assert summary["lost_steps"] == [] and summary["digests"]["unequal"] == 0

    trained, reference = train.make_model(), undisturbed(train)
    trained.load_state_dict(torch.load(checkpoints / "model.pt", weights_only=True))
    validation = train.Spirals(train.SAMPLES, 510)
    losses = [float(train.evaluate(model, validation)) for model in (trained, reference)]
    assert abs(losses[0] - losses[1]) < TOLERANCE and losses[0] < 0.3, losses
