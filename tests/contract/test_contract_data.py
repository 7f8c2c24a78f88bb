"""What the frameworks promise about their data. ``test_same_result`` covers plain loops."""

import pytest
from contract_probe import Fault

pytestmark = [pytest.mark.front_ends("trainer", "accelerate", "lightning", ranks=(1,)), pytest.mark.long]


def test_a_checkpoint_of_another_number_of_ranks_is_refused(job):
    job.launch(Fault("kill_job", "step", 10, group=0))
    job.ranks = 2
    run = job.launch()
    assert run.status == 2 and run.first_step() is None, run
    assert "the checkpoint was saved with 2 ranks in all" in "".join(run.logs.values()), run
