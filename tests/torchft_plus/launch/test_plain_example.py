"""The README's plain PyTorch example, as a newcomer runs it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


@pytest.mark.e2e
@pytest.mark.smoke
@pytest.mark.timeout(300)
def test_the_plain_example_survives_a_kill_with_equal_replicas(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    command = [sys.executable, "-m", "torchft_plus", "run", "configs/plain_pytorch.toml"]
    overrides = ["--launch.folder", str(folder), "--launch.deadline_s", "240"]
    done = subprocess.run(
        [*command, *overrides],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=280,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    summary = json.loads((folder / "summary.json").read_text())
    (failure,) = summary["failures"]
    assert failure["healed"], done.stdout
    assert summary["lost_steps"] == [] and summary["digests"]["unequal"] == 0
    assert summary["digests"]["compared"] == summary["steps"] == 2500
