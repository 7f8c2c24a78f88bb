"""Which attempt a recovered SkyPilot task continues, and for which nodes the launcher's task waits."""

from __future__ import annotations

import pytest

from torchft_plus.core.launch.cluster.last_uploads import AwaitedNodes
from torchft_plus.tools.commands.skypilot_task import Outcome, current_attempt, job_name

PREEMPTED = (143, "SIGTERM: stopping the run.")
NO_QUORUM = (75, "No usable quorum.")
STOPPED = "An operator has stopped the run."


@pytest.mark.parametrize(
    ("verdicts", "current"),
    [
        ([], (1, Outcome.OPEN)),
        ([PREEMPTED] * 9, (10, Outcome.OPEN)),
        ([NO_QUORUM, PREEMPTED] * 5, (11, Outcome.OPEN)),
        ([NO_QUORUM] * 6, (6, Outcome.NO_QUORUM)),
        ([NO_QUORUM, (1, STOPPED)], (2, Outcome.FINAL)),
        ([(143, STOPPED)], (1, Outcome.FINAL)),
        *(([(status, "")], (1, Outcome.FINAL)) for status in (0, 2, 3, 4, 8, 9)),
    ],
)
def test_only_a_preemption_and_status_75_lead_to_another_attempt(verdicts, current):
    outcomes = [Outcome.of({"exit_code": status, "reason": reason}) for status, reason in verdicts]
    assert current_attempt(lambda attempt: [*outcomes, Outcome.OPEN][attempt - 1]) == current


def test_a_jobs_name_is_the_same_in_all_tasks_and_after_a_restart_of_the_controller():
    launcher = "sky-managed-2026-01-01-00-00-00-000000_run_launcher_7-0"
    assert job_name(launcher, "abc") == job_name(
        "sky-managed-2026-02-02-00-00-00-000000_run_group-1_7-2", "abc"
    )
    assert job_name(launcher, "abc") not in (
        job_name(launcher, "def"),
        job_name(launcher[:-3] + "8-0", "abc"),
    )


def test_a_node_is_awaited_while_it_saves_or_uploads_but_not_once_it_is_silent():
    nodes = AwaitedNodes(["lost", "done", "slow", "saving"], saving_s=1000, now_s=0)
    for caller in ("done (uploading)", "saving"):
        nodes.on_report(caller, 1)
        nodes.on_hang_up(caller)
    assert nodes.left(2) == ["lost", "slow", "saving"]
    nodes.on_report("slow (uploading)", 900)
    assert nodes.left(901) == ["slow", "saving"]
    assert nodes.left(2000) == []
