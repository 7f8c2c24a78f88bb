"""``bench kills``: its arithmetic, and the goodput model against its published real runs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from benchmarks.kills.figures import measured, modelled

ROOT = Path(__file__).parents[2]
PUBLISHED = json.loads((ROOT / "docs/benchmarks/kills.json").read_text())


def test_goodput_counts_the_spare_and_takes_no_disturbed_step_as_normal() -> None:
    job = {"spares": 1, "batches": 15, "ends_s": [2, 4, 10, 18, 20]}
    result = {"settings": {"groups": 3, "step_s": 1, "restart_s": 2}, "kills": [(5, 0)], "jobs": {"job": job}}
    assert measured(result, "job") == 15 / (4 * 10)


@pytest.mark.parametrize("name", ["elastic", "constant-1", "constant-4", "spare"])
def test_the_model_matches_the_real_runs(name: str) -> None:
    assert modelled(PUBLISHED, name) == pytest.approx(measured(PUBLISHED, name), abs=0.03)


def test_the_readme_has_the_measured_goodputs() -> None:
    lines = (ROOT / "README.md").read_text().splitlines()
    shown = [line.split(" | ")[2] for line in lines if " | yes | " in line or " | no | " in line]
    assert shown == [f"{measured(PUBLISHED, name):.2f}" for name in PUBLISHED["jobs"]]
