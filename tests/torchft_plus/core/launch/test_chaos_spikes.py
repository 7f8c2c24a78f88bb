"""``torchft-plus chaos`` injects a gradient spike and a preemption notice, and the report marks both."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest
from support import forks

from lighthouse.history.event import Event
from torchft_plus.core.launch.faults.chaos_plan import RECOVERY_S, ChaosPlan, PlanOptions

ROOT = Path(__file__).parents[4]
GROUPS = ["a", "b"]


def commit(plan: ChaosPlan, step: int) -> None:
    for group in GROUPS:
        plan.feed(Event(group, 0, 0.0, "commit", fields={"step": step, "contributed": True}), 0.0)


@pytest.mark.parametrize("is_reported", [True, False])
def test_a_spike_waits_for_a_history_of_norms_and_must_be_reported(is_reported: bool) -> None:
    plan = ChaosPlan(PlanOptions(["spike"], ["b"], 0.0, 5.0, 1, 0), GROUPS, ranks=2)
    for step in range(501, 521):  # The run has resumed, perhaps without a history.
        assert plan.tick(0.0, GROUPS) == []
        commit(plan, step)
    [fault] = plan.tick(0.0, GROUPS)
    assert fault.action == "spike" and fault.rank is not None
    if is_reported:
        plan.feed(Event("b", 0, 0.0, "spike"), 0.0)
    commit(plan, 521)
    plan.tick(RECOVERY_S + 1, GROUPS)
    assert plan.trials[0].wrong == ([] if is_reported else ["there was no spike"])


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_real_spike_and_notice_have_the_expected_outcome_and_are_marked(tmp_path: Path) -> None:
    def run(*arguments: str) -> str:
        command, environment = [sys.executable, forks.LAUNCHER], os.environ | {"PYTHONPATH": str(ROOT)}
        done = forks.run(
            [*command, *arguments], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=140
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    flags = ["--kinds=spike,notice", "--launch.replicas=2", f"--launch.folder={tmp_path / 'run'}"]
    run("chaos", "configs/experiment.toml", *flags, f"--json={tmp_path / 'trials.json'}")
    assert [one["wrong"] for one in json.loads((tmp_path / "trials.json").read_text())["trials"]] == [[]] * 2
    marks = json.loads(run("report", str(tmp_path / "run"), "--json"))["marks"]
    assert {one["kind"] for one in marks} == {"spike", "migration"}
