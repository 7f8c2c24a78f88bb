"""Eleven real groups, whose leaders form a tree: a relay and the root die and restart."""

from __future__ import annotations

import pytest
from cluster import MakeCluster, finish, started

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]


@pytest.mark.long
def test_survivors_lose_no_step_when_a_relay_and_the_root_die(make_cluster: MakeCluster) -> None:
    groups = list("abcdefghijk")
    cluster = started(make_cluster, groups, timeout_ms=120_000, step_ms=100)
    root, relay, *others = cluster.events("a", "quorum")[-1]["members"]
    for victim in (relay, root):
        killed = cluster.kill(victim)
        cluster.until_step(others[0], cluster.step(others[0]) + 3)
    for victim in (relay, root):
        cluster.start(victim)
    for victim in (relay, root):
        cluster.until_event(victim, "in_sync", after=killed)
    finish(cluster, groups, others)
