"""Groups that shard the model with FSDP2 train what plain torch trains, through a resume and a kill."""

import pytest
from framework_runs import run
from test_framework_training import assert_like_plain_torch, assert_weights, saved_weights


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("framework", "fsdp"),
    [
        pytest.param("trainer", "full", marks=pytest.mark.e2e),
        pytest.param("trainer", "sharded", marks=pytest.mark.long),
        pytest.param("accelerate", "full", marks=pytest.mark.long),
        pytest.param("accelerate", "sharded", marks=pytest.mark.long),
        pytest.param("lightning", "full", marks=pytest.mark.long),
        pytest.param("lightning", "sharded", marks=pytest.mark.long),
    ],
)
def test_fsdp2_groups_resume_from_a_checkpoint_and_survive_a_kill(framework, fsdp, tmp_path):
    options = {"ranks": 2, "fsdp": fsdp, "epochs": 9, "resume": True, "tally": fsdp == "sharded"}
    run(tmp_path, framework, max_steps=4, **options)
    job = run(tmp_path, framework, faults={"replica_0": [[9, "SIGKILL"]]}, wait_for_return_at=10, **options)
    assert_like_plain_torch(job, framework, 27, world=4)
    ranks = job.ranks_by_step()
    assert (ranks[8], ranks[9], ranks[-1]) == ([0, 1, 2, 3], [2, 3], [0, 1, 2, 3])
    assert [row["step"] for row in job.rows("steps")].count(4) == 4
    if (framework, fsdp) != ("trainer", "sharded"):  # There, Trainer's save_model writes nothing.
        assert_weights(job, saved_weights(job, framework), processes=4, tolerance=0)
    if framework == "accelerate":
        ends = job.rows("ends")[-4:]
        assert len({row["noise"] for row in ends}) == 4
        assert fsdp == "full" or [row["tally"] for row in ends] == [27] * 4
