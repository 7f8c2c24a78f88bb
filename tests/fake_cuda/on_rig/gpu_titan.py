"""Forks TorchTitan's processes on the fake devices, from one server for CUDA and one for ROCm."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
from fake_cuda.build import environment
from fake_cuda.control import PRIMUS
from support import forks
from support.event_logs import events_in

SHARES_IMPORTS = pytest.mark.xdist_group("TorchTitan on fake devices")
TINY = {
    "model.flavor": "debugmodel",
    "training.dataset": "c4_test",
    "training.seq_len": 16,
    "training.global_batch_size": -1,
    "training.steps": 3,
    "lr_scheduler.warmup_steps": 1,
    "metrics.log_freq": 1,
    "compile.enable": "false",  # Triton's kernels need a real GPU.
    "fault_tolerance.group_size": 2,
    "fault_tolerance.min_replica_size": 1,
    "fault_tolerance.digest_every": 1,
    "fault_tolerance.timeout_ms": 240_000,
    "launch.backend": "local",
    "launch.replicas": 2,
    "launch.gpus_per_rank": 1,
}
TWO_RANKS = {"launch.ranks_per_replica": 2, "parallelism.data_parallel_shard_degree": 2}


def run_python(command: list[str], folder: Path, rocm: bool, **variables: str) -> None:
    """Run ``python COMMAND...`` to its end. With ``rocm``, it has RCCL 2.30.4 and the variables of Primus."""
    device = environment(folder, rocm, "rccl-2.30") | (PRIMUS if rocm else {})
    device["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    at_start = tuple((name, device[name]) for name in ("LD_LIBRARY_PATH", "FAKE_CUDA"))
    ended = forks.run(
        ["python", *command],
        preload=("fake_cuda.titan_imports",),
        interpreter=forks.Interpreter(variables=at_start),
        env=device | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=550,
    )
    assert ended.returncode == 0, ended.stdout[-5000:] + _logs(folder)[-4000:]


def launch(
    config: Path, folder: Path, settings: dict[str, object], rocm: bool = False, **variables: str
) -> tuple[dict, str]:
    """Run the launcher with a narrow model, and return the summary and the logs."""
    from torchft_plus.titan import assets

    assets.make(folder, count=200)
    settings = TINY | settings
    settings |= {
        "launch.folder": folder / "run",
        "job.dump_folder": folder / "dump",
        "model.hf_assets_path": folder / "tokenizer",
        "training.dataset_path": folder / "text",
    }
    command = [forks.LAUNCHER, "run", str(config), *(f"--{name}={value}" for name, value in settings.items())]
    run_python(command, folder, rocm, NARROW_MODEL="1", **variables)
    logs, summary = _logs(folder), json.loads((folder / "run" / "summary.json").read_text())
    assert "VIOLATION" not in logs and "not finite" not in logs and "B/parameter" in logs
    assert f"using {'RCCL 2.30.4' if rocm else 'NCCL'} " in logs and "share a hardware queue" not in logs
    assert summary["digests"]["compared"] and not summary["digests"]["unequal"] and not summary["lost_steps"]
    assert [one["start"] for one in spawns(folder)[:2]] == ["zygote"] * 2, "the imports have woken the driver"
    return summary, logs


def spawns(folder: Path) -> list[dict]:
    """Return the events of the groups' starts."""
    events = events_in(folder / "run/events/launcher.jsonl")
    return [one for one in events if one["kind"] == "spawn" and one["replica_id"] != "lighthouse"]


def _logs(folder: Path) -> str:
    return "".join(path.read_text() for path in sorted(folder.glob("run/**/replica*.log")))
