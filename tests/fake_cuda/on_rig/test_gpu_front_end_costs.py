"""The waits, kernels and Python calls of a step in each front end of scripts, beside its stock job."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
from fake_cuda.build import environment
from support import forks

FEW, MANY = 20, 220
PYTHON = forks.ROOT / ".venv-frameworks-cuda/bin/python"
FURTHER_WAITS = {"plain_loop": 1, "loop_over_steps": 1, "trainer": 2, "lightning_trainer": 2}
"""One precedes the vote. Trainer also reads its count of tokens, and Lightning a sample of its frozen parameters."""
CALLS_FOR_A_TENSOR = {"plain_loop": 5, "loop_over_steps": 2, "trainer": 2, "lightning_trainer": 2}
"""A gradient's hook is one call in each of two micro-batches. Within ``no_sync()`` it also notes the gradient's version."""


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.skipif(not PYTHON.exists(), reason="scripts/test --ci creates .venv-frameworks-cuda")
def test_a_step_waits_only_at_its_ends_and_launches_nothing_for_each_tensor(tmp_path: Path) -> None:
    ended = subprocess.run(
        [PYTHON, Path(__file__).with_name("gpu_front_ends.py"), tmp_path, str(FEW), str(MANY)],
        env=environment(tmp_path),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=850,
    )
    assert ended.returncode == 0, ended.stdout[-5000:]
    rows = map(json.loads, (tmp_path / "counts.jsonl").read_text().splitlines())
    counts = {(row["front_end"], row["is_ours"], row["tensors"]): row for row in rows}
    for front_end, further_waits in FURTHER_WAITS.items():
        stock = counts[front_end, False, MANY]
        few = counts[front_end, True, FEW]
        many = counts[front_end, True, MANY]
        assert many["waits_between_batches"] == 0, many
        assert many["waits"] <= stock["waits"] + further_waits, (many, stock)
        assert many["launches"] <= stock["launches"] + 50, (many, stock)
        assert many["calls"] - few["calls"] <= (CALLS_FOR_A_TENSOR[front_end] + 0.5) * (MANY - FEW), (
            many,
            few,
        )
