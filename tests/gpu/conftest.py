"""Whole jobs on real GPUs, judged against their stock jobs. ``scripts/test --gpu`` runs them."""

from __future__ import annotations

import os
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def gpus() -> int:
    """The number of GPUs to use. With ``TEST_GPU_JOBS_ON_CPU``, the jobs run without one, to try the tests themselves."""
    import torch

    if "FAKE_NCCL_FOLDER" in os.environ:
        return 1  # The ranks share it, as on the smallest real machine.
    if not (torch.cuda.is_available() or os.environ.get("TEST_GPU_JOBS_ON_CPU")):
        pytest.skip("needs an NVIDIA or AMD GPU")
    return torch.cuda.device_count()


@pytest.fixture(scope="session")
def assets(gpus: int, tmp_path_factory: pytest.TempPathFactory) -> Path:
    from torchft_plus.titan.assets import make

    make(folder := tmp_path_factory.mktemp("assets"), text="python", vocabulary=2048)
    return folder


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Print figures and failures at once, because a machine's time may end before pytest's summary."""
    if "PYTEST_XDIST_WORKER" in os.environ or not report.nodeid.startswith("tests/gpu/"):
        return
    if report.when == "call":
        figures = "".join(f", {name} {value}" for name, value in report.user_properties)
        print(f"\n{report.head_line}: {report.outcome}{figures}", flush=True)
    if report.failed:
        print(report.longreprtext[-8000:], flush=True)
