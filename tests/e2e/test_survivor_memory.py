"""A group that survives many kills of its peers leaks no memory, threads or files."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
from cluster import Cluster, Event, MakeCluster, started, until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]
VICTIM, SURVIVOR = "replica_0", "replica_1"
WARM_UP, KILLS = 8, 20
FULL_HISTORY = 1_100
"""Up to this step, a rank's bounded records of its recent steps still grow."""


def census(cluster: Cluster, group: str) -> Event:
    cluster.until_step(group, cluster.step(group) + 5)
    before = len(cluster.read("census.jsonl"))
    cluster.signal(group, signal.SIGUSR2, rank=0)
    until(lambda: len(cluster.read("census.jsonl")) > before, 120, "no census", cluster)
    return cluster.read("census.jsonl")[-1]


@pytest.mark.long
def test_a_survivors_memory_does_not_grow(make_cluster: MakeCluster) -> None:
    script = Path(__file__).with_name("census_trainer.py")
    cluster = started(make_cluster, [VICTIM, SURVIVOR], script=script, steps=10**8, step_ms=5)

    def kill(count: int) -> Event:
        for _ in range(count):
            killed = cluster.kill(VICTIM)
            cluster.start(VICTIM)
            cluster.until_event(VICTIM, "in_sync", 120, after=killed)
        return census(cluster, SURVIVOR)

    cluster.until_step(SURVIVOR, FULL_HISTORY, 600)
    early, late = kill(WARM_UP), kill(KILLS)
    growth = {
        name: (late[name] - early[name]) / KILLS
        for name in ("native_bytes", "python_blocks", "threads", "files")
    }
    print("growth for each kill:", growth)
    assert growth["native_bytes"] < 8_000 and growth["python_blocks"] < 150
    assert growth["threads"] < 0.5 and growth["files"] < 0.9
