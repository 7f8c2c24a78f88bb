"""The PPO example runs under the launcher, with its workers and faults."""

from argparse import Namespace

import pytest
from benchmarks.cartpole import bench


@pytest.mark.long
@pytest.mark.timeout(1000)
def test_ppo_learns_cartpole_while_a_learner_and_a_worker_are_killed_twice(tmp_path):
    (run,) = bench.measure(Namespace(runs=["killed"], scratch=tmp_path, out=tmp_path))["runs"]
    assert [target for _, target in run["kills"]] == ["replica_1", "rollout_0"] * 2
    assert (run["status"], run["restarts"], run["lost_steps"], run["skipped_steps"]) == (0, 2, 0, 0)
    assert max(value for _, value in run["curve"]) >= 400
