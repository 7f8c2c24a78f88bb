"""Scripts that copy averages out before the vote, and kills at random moments: every committed step is the same on all
groups.

The copies affect the parameters, so digests reveal any difference.
"""

from __future__ import annotations

import random
import time
from pathlib import Path

import pytest
from cluster import Cluster, MakeCluster, end, started

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]
GROUPS = ["replica_0", "replica_1", "replica_2"]
SCRIPT = Path(__file__).with_name("shown_trainer.py")


def kill_at_random(cluster: Cluster, kills: int, ranks: int, seed: int) -> None:
    """Kill the groups in turn, each once all are in sync and training."""
    chance = random.Random(seed)
    for number in range(kills):
        victim = chance.choice(GROUPS)
        together = max(cluster.step(group) for group in GROUPS) + 3
        for group in GROUPS:
            cluster.until_step(group, together, timeout_s=90)
        time.sleep(chance.random() * 0.1)  # anywhere in a step
        when = cluster.kill(victim, chance.randrange(ranks) if number % 2 else None)
        cluster.wait(victim, 30)
        survivor = next(group for group in GROUPS if group != victim)
        cluster.until_step(survivor, cluster.step(survivor) + 3, timeout_s=60)
        cluster.start(victim, ranks)
        cluster.until_event(victim, "in_sync", timeout_s=90, after=when)


@pytest.mark.variants(ci=0, long=1)
@pytest.mark.parametrize(("look", "ranks"), [("ddp", 1), ("early", 1), ("parts", 2)])
def test_all_groups_commit_the_averages_that_a_script_has_copied(
    make_cluster: MakeCluster, look: str, ranks: int
) -> None:
    cluster = make_cluster(expected=3, script=SCRIPT, look=look)
    for group in GROUPS:
        cluster.start(group, ranks)
    for group in GROUPS:
        cluster.until_step(group, 3, timeout_s=120)
    kill_at_random(cluster, 2, ranks, seed=len(look) + ranks)
    end(cluster, GROUPS)
    cluster.assert_digests_equal(GROUPS, ranks, at_least=10)
    reasons = {event["reason"] for group in GROUPS for event in cluster.events(group, "skip")}
    assert all("had already read was redone" in reason for reason in reasons), reasons
    applied = {e["step"] for e in cluster.events("replica_1", "commit")}
    applied -= {e["step"] for e in cluster.events("replica_1", "skip")}
    # How many waits of 2 ms end in time depends on the machine.
    assert look == "early" or len(applied) >= 10, "refused steps are the exception"


@pytest.mark.parametrize("look", ["whole", "futures", "poll"])
def test_the_only_holder_serves_its_state_from_within_a_blocked_step(
    make_cluster: MakeCluster, look: str
) -> None:
    """With a minimum of two groups, the survivor's result needs the restarted group, which needs the survivor's state."""
    groups = GROUPS[:2]
    cluster = started(make_cluster, groups, script=SCRIPT, look=look, min_replicas=2)
    when = cluster.kill("replica_1")
    cluster.start("replica_1")
    healed = cluster.until_event("replica_1", "in_sync", timeout_s=60, after=when)
    for group in groups:
        cluster.until_step(group, healed["step"] + 12)
    cluster.assert_digests_equal(groups, at_least=10)
