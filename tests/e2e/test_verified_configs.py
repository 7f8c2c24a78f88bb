"""What ``torchft-plus verify`` says of the shipped run files that need no training framework."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import ROOT
from forks import KEEP_FREED_MEMORY
from test_configs import assets  # noqa: F401

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800)]
SAVING = "--training.steps 36 --training.seq_len 16 --checkpoint.enable true --checkpoint.interval 17"
STOCK = "Safe: the stock job has the same settings, batches and files"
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


def test_a_worker_that_saves_nothing_is_not_called_safe(tmp_path):
    command = f'["python", "{ROOT}/docs/examples/small_worker.py"]'
    found = verify("experiment.toml", tmp_path, "--launch.command", command, "--launch.env.STEPS=10")
    assert found == (5, "Inconclusive: the command saved no tensors to compare.")
