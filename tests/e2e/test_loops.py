"""Steps that begin with a forward or a gradient, and several optimizers: a group that is killed
and comes back is bit-identical in every later step."""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster import MakeCluster, finish, started

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]
SCRIPT = Path(__file__).parent / "loops_trainer.py"
GROUPS = ["replica_0", "replica_1"]


def test_a_restarted_group_is_bit_identical_if_one_optimizer_steps_seldom(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, GROUPS, script=SCRIPT, loop="one steps seldom")
    cluster.until_step("replica_0", 10)
    when = cluster.kill("replica_1")
    cluster.until_step("replica_0", cluster.step("replica_0") + 3)
    cluster.start("replica_1")
    cluster.until_event("replica_1", "in_sync", after=when)
    finish(cluster, GROUPS, ["replica_0"])


def test_a_group_that_bypasses_the_wrapper_reports_why_it_cannot_load_state(
    make_cluster: MakeCluster,
) -> None:
    cluster = started(make_cluster, GROUPS, script=SCRIPT, loop="bypass")
    cluster.kill("replica_1")
    cluster.start("replica_1")
    assert cluster.wait("replica_1", 90) != 0
    assert "call the DistributedDataParallel itself" in (cluster.folder / "replica_1.0.log").read_text()
    cluster.until_step("replica_0", cluster.step("replica_0") + 3)
