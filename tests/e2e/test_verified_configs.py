"""What ``torchft-plus verify`` says of a TorchTitan recipe, in a copy of the product without ``scripting/``."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import ROOT
from without_scripting import copy_without_scripting

from torchft_plus.titan import assets

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

RECIPE = """
import tiny_recipe
from torchtitan.components.checkpointer import CheckpointManager

def recipe():
    config = tiny_recipe.recipe()
    config.parallelism.data_parallel_shard_degree = 1
    config.checkpointer = CheckpointManager.Config(folder="checkpoints", interval={interval})
    config.training.steps = {steps}
    config.debug.seed = {seed}
    config.metrics.enable_tensorboard = {has_curves}
    return config
"""
DROPOUT = """
import os, torch
from torchtitan.training_engine import TrainingEngine

def initialize(engine, stock=TrainingEngine.initialize, **named):
    def drop(module, inputs, output):
        rate = 0.5 if engine.num_completed_steps < 5 else 0.5 / int(os.environ["WORLD_SIZE"])
        return torch.nn.functional.dropout(output, rate)

    stock(engine, **named)
    engine.model_parts[0].tok_embeddings.register_forward_hook(drop)

TrainingEngine.initialize = initialize
"""


def verify(folder: Path, recipe: str, *options: str) -> tuple[int, str]:
    assets.make(folder / "assets", count=200)
    (folder / "recipe.py").write_text(recipe)
    (folder / "run.toml").write_text(
        'run = "recipe:recipe"\n[fault_tolerance]\nenable = true\nprocess_group = "gloo"\n'
    )
    source = copy_without_scripting(folder / "source")
    # verify runs each trial in a fork, which cannot use the fork server.
    done = subprocess.run(
        [sys.executable, "-m", "torchft_plus", "verify", "run.toml", "--launch.replicas=2", *options],
        check=False,
        cwd=folder,
        env=os.environ | {"PYTHONPATH": f"{source}:{ROOT}/tests:{ROOT}/tests/e2e"},
        capture_output=True,
        text=True,
        timeout=850,
    )
    print(done.stdout, done.stderr[-3000:])
    return done.returncode, done.stdout.splitlines()[-1]


def test_torchtitan_with_a_constant_batch_is_safe_and_equals_the_stock_job(tmp_path):
    status, verdict = verify(tmp_path, RECIPE.format(steps=36, interval=17, seed=1, has_curves=False))
    assert status == 0 and verdict.startswith("Safe: the stock job has the same") and "weights" in verdict


def test_a_rehearsal_names_the_step_from_which_an_unseeded_recipe_with_dropout_differs(tmp_path):
    recipe = RECIPE.format(steps=100_000, interval=500, seed=None, has_curves=True) + DROPOUT
    status, verdict = verify(tmp_path, recipe, "--rehearse")
    assert status == 7 and verdict.startswith("Not stock: step 6 is the first that differs")
    runs = {file.parent for file in tmp_path.rglob("events.out.tfevents*")}
    assert len(runs) == 1, "only the job itself is in TensorBoard, and not its stock job"
