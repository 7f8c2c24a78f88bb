"""Runs a job with faults and as the stock job, and compares the weights."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from benchmarks.gpu.bed import free_port, offline_environment, python_path, tail
from benchmarks.gpu.jobs import Job, Keys, is_titan_02, write_run_file
from benchmarks.gpu.launched import LAUNCHER, Launched
from benchmarks.harness.children import Child
from support import offline
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from torchft_plus.core.device import sharing

IS_REAL = torch.cuda.is_available() and "FAKE_NCCL_FOLDER" not in os.environ
LIMIT_S = 240 if IS_REAL else 900
"""For each wait."""
MARKS = [pytest.mark.gpu, pytest.mark.e2e, pytest.mark.timeout(3 * LIMIT_S)]
TOKENS = 256 if IS_REAL else 16
TOLERANCE = 1e-4
"""For ``distance``. A GPU's kernels sum in no fixed order, so even two stock jobs differ."""
CHECKPOINT = {
    "checkpoint.enable": True,
    "checkpoint.interval": 100_000,
    "checkpoint.last_save_model_only": False,
}


def job_environment(path: list[Path] | None = None) -> dict[str, str]:
    return offline_environment(path or python_path()) | offline.variables_to_pass_on()


@dataclass(frozen=True, slots=True)
class Disturbed:
    """A finished run of ours."""

    run: Launched
    summary: dict[str, Any]
    distance: float
    """From the stock job's weights after as many steps."""

    def check(self, record_property: Any) -> None:
        record_property("steps", self.summary["steps"])
        record_property("distance", f"{self.distance:.1e}")
        assert not self.summary["missed_faults"] and not self.summary["total_losses"]
        assert all(failure["healed"] for failure in self.summary["failures"])
        assert self.distance < TOLERANCE


def disturb(
    job: Job,
    chaos: Sequence[Keys],
    folder: Path,
    assets: Path,
    gpus: int,
    environment: Mapping[str, str] | None = None,
    settling_steps: int = 8,
) -> Disturbed:
    """Run ``job`` until all groups contribute again after its last fault, and then the stock job for as many steps.

    A fixed number of steps could be over before a restart, because a small model's step takes milliseconds.
    ``settling_steps`` is how long that fault may take to show.
    """
    environment = environment or job_environment()
    keys = job.keys(folder / "ours", assets) | CHECKPOINT | job.launch_keys(gpus)
    with Launched(write_run_file(folder / "ours", keys, chaos), environment) as run:
        run.wait_for(
            partial(_is_whole_again, run, job.groups, len(chaos), settling_steps), "the return", LIMIT_S
        )
        stop = [*LAUNCHER, "stop", "--address", str(run.folder), "--yes"]
        subprocess.run(stop, env=environment, check=True, timeout=60)
        run.child.wait_or_kill(LIMIT_S)
    summary = json.loads((run.folder / "summary.json").read_text())
    assert "operator" in summary["reason"], run.logs()
    steps = summary["steps"]
    file = write_run_file(
        folder / "stock", _stock_keys(job, folder / "stock", assets) | {"training.steps": steps}
    )
    # The plugin translates the file for a newer torchtitan, and lets any run without a GPU.
    module = "torchtitan.train" if is_titan_02() and gpus else "torchft_plus.titan"
    run_stock(
        ["-m", module, "--job.config_file", str(file)], job.groups * job.ranks, gpus, folder, environment
    )
    return Disturbed(run, summary, distance(*(_weights(folder / name, steps) for name in ("ours", "stock"))))


def _is_whole_again(run: Launched, groups: int, faults: int, settling_steps: int) -> bool:
    injected = {one["entry"]: one["step"] for one in reversed(run.events("launcher", "chaos"))}
    if len(injected) < faults:
        return False
    settled = max(injected.values()) + settling_steps
    commits = (run.events(f"replica_{group}.0", "commit") for group in range(groups))
    return all(sum(one["contributed"] for one in own if one["step"] >= settled) >= 2 for own in commits)


def _stock_keys(job: Job, folder: Path, assets: Path) -> dict[str, Any]:
    keys = job.keys(folder, assets) | CHECKPOINT | {"parallelism.data_parallel_replicate_degree": job.groups}
    if is_titan_02() and job.ranks == 1:
        # Its DDP averages gradients that are already normalized. With these two values, the updates are the same.
        keys |= {"training.max_norm": 1.0 / job.groups, "optimizer.eps": 1e-8 / job.groups}
    return keys


def run_stock(
    words: Sequence[str], ranks: int, gpus: int, folder: Path, environment: Mapping[str, str]
) -> None:
    """Run ``python WORDS`` to its end, on ranks that have torchrun's variables."""
    command = [sys.executable, "-m", sharing.__name__, str(max(gpus, 1)), sys.executable, *words]
    world = {"WORLD_SIZE": str(ranks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    world["TORCHELASTIC_RUN_ID"] = "stock"
    with ExitStack() as stack:
        children = []
        for rank in map(str, range(ranks)):
            variables = {**environment, **world, "RANK": rank, "LOCAL_RANK": rank}
            children.append(Child("the stock job", command, variables, folder / f"stock-{rank}.log"))
            stack.callback(children[-1].end)
        for child in children:
            child.wait_or_kill(LIMIT_S)
            assert child.process.returncode == 0, tail(child.log)


def _weights(folder: Path, step: int) -> list[torch.Tensor]:
    dcp_to_torch_save(folder / f"dump/checkpoint/step-{step}", folder / "whole.pt")
    state = torch.load(folder / "whole.pt", weights_only=False)
    assert "norm.weight" in state
    return [state[name] for name in sorted(state) if torch.is_tensor(state[name])]


def distance(ours: Iterable[torch.Tensor], stock: Iterable[torch.Tensor]) -> float:
    """Return the norm of the difference, relative to that of the stock job's weights."""
    own, reference = (torch.cat([one.double().flatten() for one in tensors]) for tensors in (ours, stock))
    return float((own - reference).norm() / reference.norm())
