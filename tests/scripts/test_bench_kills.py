"""``bench kills``: its arithmetic, and the goodput model against its published real runs."""

from __future__ import annotations

import json
import re
from pathlib import Path
from statistics import median

import pytest
from benchmarks.dead_nic import figures as dead_nic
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


def test_the_goodput_after_a_dead_nic_counts_the_pause() -> None:
    steps = [(-5, 4), (-3, 4), (-1, 4), (10, 3), (12, 3), (14, 3)]
    jobs = {
        "continues": {"steps": [{"end_s": end_s, "batches": batches} for end_s, batches in steps]},
        "stops": {"steps": [{"end_s": end_s, "batches": batches} for end_s, batches in steps[:3]]},
    }
    result = {"settings": {"groups": 4, "seconds": 15}, "jobs": jobs}
    figures = (dead_nic.pause_s, dead_nic.later_goodput, dead_nic.goodput)
    assert [figure(result, "continues") for figure in figures] == [10, 0.75, 9 / 30]
    assert [figure(result, "stops") for figure in figures] == [None, 0, 0]


def _in_readme(row: str) -> list[str]:
    (line,) = (one for one in (ROOT / "README.md").read_text().splitlines() if one.startswith(f"| {row}"))
    return re.findall(r"\d+\.\d+", line)


@pytest.mark.parametrize(
    ("row", "jobs"),
    [
        ("Goodput, 4", ["constant-4", "torchft", "torchrun"]),
        ("Goodput, 1", ["constant-1", "torchft", "torchrun"]),
        ("Goodput, if", ["elastic", "torchft"]),
    ],
)
def test_the_readme_has_the_measured_goodputs(row: str, jobs: list[str]) -> None:
    assert _in_readme(row) == [f"{measured(PUBLISHED, name):.2f}" for name in jobs]


def test_the_readme_has_the_figures_of_the_dead_nic() -> None:
    result = json.loads((ROOT / "docs/benchmarks/dead-nic.json").read_text())
    goodputs = [dead_nic.goodput(result, name) for name in ("constant-4", "torchft", "torchrun")]
    assert _in_readme("Goodput with a dead NIC") == [f"{goodput:.2f}" for goodput in goodputs]
    assert (
        f"train on after {dead_nic.pause_s(result, 'constant-4'):.0f} s" in (ROOT / "README.md").read_text()
    )


def test_the_readme_has_the_other_measured_figures() -> None:
    recovery, state = (
        json.loads((ROOT / f"docs/benchmarks/{name}.json").read_text()) for name in ("recovery", "state")
    )
    kills = {one["variant"]: one["kills"] for one in recovery["variants"]}
    stalls = [median(kill["stall_s"] for kill in kills[name]) for name in ("plus", "torchft-tuned-allreduce")]
    assert _in_readme("Stall") == [f"{stall_s:.2f}" for stall_s in stalls]
    rates = {one["mode"]: one["gb_s"] for one in state["transfer"]}
    assert _in_readme("Transfer") == [f"{rates[mode]:.1f}" for mode in ("ours", "ours_gloo", "pg")]
    on_gpu = re.search(r"micro-batches \| ([\d., ]+) \|", (ROOT / "docs/benchmarks.md").read_text())[1].split(
        ", "
    )
    assert _in_readme("TorchTitan's step") == [min(on_gpu), max(on_gpu)]
