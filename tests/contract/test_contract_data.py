"""What the frameworks promise about their data. ``test_same_result`` covers plain loops."""

import pytest
from contract_probe import Fault
from contract_recipe import STEPS

pytestmark = [pytest.mark.front_ends("trainer", "accelerate", "lightning", ranks=(1,)), pytest.mark.long]


def test_wait_commits_every_step_with_all_groups(job):
    run = job.launch(Fault("kill", "step", 6, group=0), keys='fault_tolerance.batch = "wait"')
    assert run.status == 0 and "skipped" not in run.verdict, run
    job.assert_right_output()
    counted = {(row["group"], row["step"]) for row in run.rows("step") if row["contributed"]}
    assert counted == {(group, step + 1) for group in (0, 1) for step in range(STEPS)}, run


def test_a_checkpoint_of_another_number_of_ranks_is_refused(job):
    job.launch(Fault("kill_job", "step", 10, group=0))
    job.ranks = 2
    run = job.launch()
    assert run.status == 2 and run.first_step() is None, run
    assert "the checkpoint was saved with 2 ranks in all" in "".join(run.logs.values()), run
