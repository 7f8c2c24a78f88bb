"""The README's plain PyTorch example, as a newcomer runs it."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest
from support import forks

ROOT = Path(__file__).parents[4]
SCRIPT = "docs/examples/plain_pytorch.py"
STEPS = 300


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.timeout(900)
def test_the_plain_example_survives_a_kill_with_equal_replicas(tmp_path: Path) -> None:
    """The killed group is back by about step 100."""
    script = tmp_path / SCRIPT
    script.parent.mkdir(parents=True)
    script.write_text((ROOT / SCRIPT).read_text().replace("STEPS = 2500", f"STEPS = {STEPS}"))
    folder = tmp_path / "run"
    command = [sys.executable, forks.LAUNCHER, "run", str(ROOT / "configs/plain_pytorch.toml")]
    overrides = ["--launch.folder", str(folder), "--launch.deadline_s", "800"]
    done = forks.run(
        [*command, *overrides],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=850,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    summary = json.loads((folder / "summary.json").read_text())
    (failure,) = summary["failures"]
    assert failure["healed"], done.stdout
    assert summary["lost_steps"] == [] and summary["digests"]["unequal"] == 0
    assert summary["digests"]["compared"] == summary["steps"] == STEPS
