"""The main job as a user gets it: from a wheel, on GPUs, with only ``enable`` and ``batch`` in ``[fault_tolerance]``."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import torch
from fake_cuda.build import environment
from support import forks
from test_amd_jobs import run_stock, saved_tensors
from titan_kill import stop_after_the_return

from torchft_plus.titan import assets

SMALLER = {
    "model.flavor": "debugmodel",
    "model.hf_assets_path": "tokenizer",
    "training.dataset": "c4_test",
    "training.dataset_path": "./text",
    "training.seq_len": 16,
    "training.global_batch_size": 4,
    "parallelism.data_parallel_shard_degree": 2,
    "compile.enable": False,  # Triton's kernels need a real GPU.
    "metrics.enable_tensorboard": False,
    "checkpoint.interval": 100_000,
    # The rate must not depend on the number of steps, which only the stock job knows.
    "lr_scheduler.warmup_steps": 2,
    "lr_scheduler.min_lr_factor": 1.0,
}
WITH_A_KILL = """
fault_tolerance = { enable = true, batch = "constant" }
launch = { replicas = 2, ranks_per_replica = 2, gpus_per_rank = 1 }
chaos = [{ at_step = 3, kill = "replica_1" }]
"""


def install_wheel(folder: Path) -> Path:
    """Build the wheel from a copy of the sources, install it into a new folder, and return that."""
    source = folder / "source"
    for name in ("torchft_plus", "lighthouse", "configs", "docs"):
        shutil.copytree(
            forks.ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__", "build")
        )
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(forks.ROOT / name, source)
    install = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "-q",
        "--no-compile",
        "--target",
        str(folder / "wheel"),
    ]
    subprocess.run(
        [*install, "--no-index", "--no-deps", "--no-build-isolation", source], check=True, timeout=300
    )
    return folder / "wheel"


def job(wheel: Path, changes: dict[str, object]) -> str:
    """Return TorchTitan's tables of the wheel's run file for H100s, with a tiny model."""
    tables = tomllib.loads((wheel / "torchft_plus/shipped/configs/llama3_8b_h100.toml").read_text())
    del tables["fault_tolerance"], tables["launch"]
    keys = {f"{name}.{key}": value for name, table in tables.items() for key, value in table.items()}
    return "".join(f"{key} = {json.dumps(value)}\n" for key, value in (keys | SMALLER | changes).items())


@pytest.mark.timeout(900)
def test_the_default_settings_go_through_a_kill_on_nccl_to_the_stock_jobs_weights(tmp_path: Path) -> None:
    wheel = install_wheel(tmp_path)
    assets.make(tmp_path, count=400)
    variables = environment(tmp_path) | {"WHEEL_FOLDER": str(wheel), "NARROW_MODEL": "1"}
    options = {
        "preload": ("fake_cuda.wheel_imports", "fake_cuda.titan_imports"),
        "interpreter": forks.Interpreter(variables=tuple(variables.items())),
    }

    (file := tmp_path / "run.toml").write_text(job(wheel, {"job.dump_folder": "ours"}) + WITH_A_KILL)
    summary, starts, _ = stop_after_the_return(
        file, tmp_path, [], variables, digests=0, cwd=tmp_path, **options
    )
    assert starts == ["zygote"]
    logs = [path.read_text() for path in tmp_path.glob("run/logs/replica*.log")]
    assert len(logs) == 4 and all("using NCCL" in log and "VIOLATION" not in log for log in logs)

    stock = {"job.dump_folder": "stock", "training.steps": summary["steps"]}
    (tmp_path / "stock.toml").write_text(job(wheel, stock))
    run_stock(tmp_path, variables, **options)
    ours = saved_tensors(tmp_path / "ours")
    assert "norm.weight" in ours and any("exp_avg" in name for name in ours)
    # A sum of two gradients is the same in either order, so not even the rounding may differ.
    torch.testing.assert_close(ours, saved_tensors(tmp_path / "stock"), rtol=0, atol=0)
    assert not (tmp_path / "misordered").exists()
