"""``torchft-plus chaos`` injects hangs, and requires that each is explained and repaired."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest
from support import forks

from lighthouse.history.event import Event
from torchft_plus.core.launch.faults.chaos_plan import RECOVERY_S, ChaosPlan, PlanOptions

ROOT = Path(__file__).parents[4]
GROUPS = ["a", "b"]


def event(writer: str, kind: str, **fields: Any) -> Event:
    return Event(writer, 0, 0.0, kind, fields=fields)


@pytest.mark.parametrize("kind", ["hang", "hang_gil", "freeze"])
@pytest.mark.parametrize("names_the_target", [True, False])
def test_a_hang_passes_only_if_its_rank_is_named(kind: str, names_the_target: bool) -> None:
    plan = ChaosPlan(PlanOptions([kind], ["b"], 0.0, 5.0, 1, 0, watchdog_s=1_000.0), GROUPS, ranks=2)
    [fault] = plan.tick(0.0, GROUPS)
    assert fault.rank is not None
    assert plan.tick(RECOVERY_S + 1, ["a"]) == [] and not plan.finished, "it must wait for the watchdog"
    rank = fault.rank if names_the_target else 1 - fault.rank
    plan.feed(event("launcher", "stacks", replica_id="b", rank=rank), 700.0)
    plan.feed(event("launcher", "spawn", replica_id="b"), 700.0)
    for group in GROUPS:
        plan.feed(event(group, "commit", step=9, contributed=True), 701.0)
    plan.tick(2_000.0, GROUPS)
    assert plan.trials[0].wrong == ([] if names_the_target else ["there was no stacks"])


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(600)
def test_real_hangs_have_the_expected_outcome(tmp_path: Path) -> None:
    command = [
        sys.executable,
        forks.LAUNCHER,
        "chaos",
        "configs/experiment.toml",
        "--launch.replicas=2",
    ]
    command += [
        "--kinds=hang,hang_gil,freeze,freeze_lighthouse",
        "--launch.evicted_timeout_s=4",
        "--every-s=5",
    ]
    command += ["--fault_tolerance.early_eviction=always", f"--launch.folder={tmp_path / 'run'}"]
    command += [f"--json={tmp_path / 'trials.json'}"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = forks.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=580)
    assert done.returncode == 0, done.stdout + done.stderr
    assert [one["wrong"] for one in json.loads((tmp_path / "trials.json").read_text())["trials"]] == [[]] * 4
