"""From a wheel, a TorchTitan job with default settings goes through a kill on NCCL. ``--long`` runs it on the fake CUDA."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from benchmarks.gpu.bed import python_path
from benchmarks.gpu.jobs import Job
from benchmarks.harness.children import ROOT
from judged_jobs import MARKS, TOKENS, Disturbed, disturb, job_environment

pytestmark = MARKS


def _install_wheel(folder: Path) -> Path:
    """Install the wheel that ``TORCHFT_PLUS_WHEEL`` names, or else a new one, and return the folder of its packages."""
    pip = [sys.executable, "-m", "pip", "-q", "--no-cache-dir", "--disable-pip-version-check"]
    offline = ["--no-index", "--no-deps"]
    if not (wheel := os.environ.get("TORCHFT_PLUS_WHEEL")):
        for name in ("torchft_plus", "lighthouse", "configs", "docs"):
            shutil.copytree(
                ROOT / name, folder / "source" / name, ignore=shutil.ignore_patterns("__pycache__")
            )
        for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
            shutil.copy(ROOT / name, folder / "source")
        build = [*pip, "wheel", *offline, "--no-build-isolation", "-w", folder, folder / "source"]
        subprocess.run(build, check=True, timeout=300)
        (wheel,) = folder.glob("*.whl")
    install = [*pip, "install", *offline, "--no-compile", "--target", folder / "site", wheel]
    subprocess.run(install, check=True, timeout=300)
    return folder / "site"


@pytest.fixture(scope="module")
def killed(gpus: int, assets: Path, tmp_path_factory: pytest.TempPathFactory) -> Disturbed:
    folder = tmp_path_factory.mktemp("main_job")
    site = _install_wheel(folder)
    environment = job_environment([site, *(one for one in python_path() if one != ROOT)])
    with contextlib.chdir(folder):  # A rank would find the checkout's packages in the current folder.
        where = [sys.executable, "-c", "import lighthouse, torchft_plus as ft; print(lighthouse, ft)"]
        assert subprocess.check_output(where, env=environment, text=True, timeout=60).count(str(site)) == 2
        job = Job(tokens=TOKENS, groups=2, ranks=2)
        chaos = [{"at_step": 3, "kill": "replica_1"}]
        return disturb(job, chaos, folder, assets, gpus, environment, settling_steps=4)


def test_the_main_job_ends_with_the_stock_jobs_weights(killed: Disturbed, gpus: int, record_property) -> None:
    table = tomllib.loads(killed.run.folder.with_name("run.toml").read_text())["fault_tolerance"]
    assert table.keys() == {"enable", "batch"}
    killed.check(record_property)
    assert len(killed.summary["failures"]) == 1 and not killed.summary["lost_steps"]
    assert killed.summary["digests"]["compared"] and not killed.summary["digests"]["unequal"]
    log = (killed.run.folder / "logs/replica_1.0.log").read_text()
    assert not gpus or "NCCL 2." in log or "RCCL 2." in log


def test_the_killed_group_restarts_warm(killed: Disturbed) -> None:
    spawns = [one for one in killed.run.events("launcher", "spawn") if one["replica_id"] == "replica_1"]
    assert [one["start"] for one in spawns] == ["zygote"] * 2, killed.run.events("launcher", "zygote")
