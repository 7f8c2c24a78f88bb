"""What ``torchft-plus verify`` says of the shipped run files that need no training framework."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import ROOT
from forks import KEEP_FREED_MEMORY
from test_configs import assets  # noqa: F401

from torchft_plus.titan.assets import make as make_assets

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800)]
SAVING = "--training.steps 36 --training.seq_len 16 --checkpoint.enable true --checkpoint.interval 17"
STOCK = "Safe: the stock job has the same settings, batches, losses, gradient norms, learning rates, file names, and weights"
CONSTANT = "--training.global_batch_size 4"


def verify(config: str, folder: Path, *options: str) -> tuple[int, str]:
    command = [sys.executable, "-m", "torchft_plus", "verify", str(ROOT / "configs" / config)]
    done = subprocess.run(
        [*command, "--launch.replicas=2", *options],
        cwd=folder,
        env=os.environ | KEEP_FREED_MEMORY | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=1700,
    )
    print(done.stdout, done.stderr[-3000:])
    return done.returncode, done.stdout.splitlines()[-1]


@pytest.mark.parametrize(
    ("config", "options", "status", "text"),
    [
        pytest.param("llama3_debug_cpu.toml", CONSTANT, 0, STOCK, id="constant"),
        pytest.param("llama3_debug_cpu_fsdp.toml", CONSTANT, 0, STOCK, id="fsdp"),
        pytest.param(
            "llama3_debug_cpu.toml", "--fault_tolerance.batch elastic", 4, 'batch="elastic"', id="elastic"
        ),
        pytest.param(
            "llama3_debug_cpu_diloco.toml",
            "--fault_tolerance.sync_steps 2 --training.steps 48 --checkpoint.interval 24",
            4,
            "DiLoCo",
            id="diloco",
        ),
    ],
)
def test_torchtitan_is_safe_only_with_a_constant_batch(config, options, status, text, assets, tmp_path):  # noqa: F811
    data = [f"--model.hf_assets_path={assets / 'tokenizer'}", f"--training.dataset_path={assets / 'text'}"]
    found, verdict = verify(config, tmp_path, *data, *SAVING.split(), *options.split())
    assert (found, text in verdict) == (status, True)


@pytest.mark.parametrize("config", ["llama3_debug_cpu.toml", "llama3_debug_cpu_fsdp.toml"])
def test_the_rehearsal_of_torchtitan_finds_no_difference(config, assets, tmp_path):  # noqa: F811
    data = [f"--model.hf_assets_path={assets / 'tokenizer'}", f"--training.dataset_path={assets / 'text'}"]
    options = "--rehearse --training.steps 1000 --training.seq_len 16 --checkpoint.enable true"
    status, verdict = verify(config, tmp_path, *data, *options.split(), *CONSTANT.split())
    assert status == 0 and verdict.endswith("planned steps, batches, losses, gradient norms, learning rates.")


RECIPE = """
import os, torch
from torchtitan.components import data
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.training_engine import TrainingEngine
from tiny_llama import tiny_llama

def recipe():
    config = tiny_llama(16)
    config.debug.seed = None
    config.hf_assets_path = "assets/tokenizer"
    source = data.IndexedJsonlSource.Config(patterns=("assets/text/data.json",))
    texts = data.SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    config.dataloader.dataset = data.ConcatThenSplitPackingConfig(dataset=texts)
    config.training.steps = 100_000
    config.training.num_tokens_per_train_step = 64
    config.training.mixed_precision_param = "float32"
    config.training.disable_cuda_graphs = True
    config.parallelism.data_parallel_shard_degree = 1
    config.checkpointer = CheckpointManager.Config(folder="checkpoints")
    return config

def initialize(engine, stock=TrainingEngine.initialize, **named):
    def drop(module, inputs, output):
        rate = 0.5 if engine.num_completed_steps < 5 else 0.5 / int(os.environ["WORLD_SIZE"])
        return torch.nn.functional.dropout(output, rate)

    stock(engine, **named)
    engine.model_parts[0].tok_embeddings.register_forward_hook(drop)

TrainingEngine.initialize = initialize
"""


def test_a_rehearsal_names_the_step_from_which_an_unseeded_recipe_with_dropout_differs(tmp_path):
    make_assets(tmp_path / "assets", count=200)
    (tmp_path / "tiny_llama.py").symlink_to(ROOT / "tests/tiny_llama.py")
    (tmp_path / "recipe.py").write_text(RECIPE)
    (tmp_path / "run.toml").write_text(
        'run = "recipe:recipe"\n[fault_tolerance]\nenable = true\nbatch = "constant"\nprocess_group = "gloo"\n'
    )
    status, verdict = verify(str(tmp_path / "run.toml"), tmp_path, "--rehearse")
    assert status == 7 and verdict.startswith("Not stock: step 6 is the first that differs")


def test_a_worker_that_saves_nothing_is_not_called_safe(tmp_path):
    command = f'["python", "{ROOT}/docs/examples/small_worker.py"]'
    found = verify("experiment.toml", tmp_path, "--launch.command", command, "--launch.env.STEPS=10")
    assert found == (5, "Inconclusive: the command saved no tensors to compare.")
