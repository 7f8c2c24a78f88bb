"""A group that survives many kills of its peers leaks no memory, threads or files."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest
from cluster import Cluster, Event, MakeCluster, started, until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]
GROUPS = ["replica_0", "replica_1", "replica_2"]
WARM_UP = 8
FULL_HISTORY = 1_100
"""Up to this step, a rank's bounded records of its recent steps still grow."""


def census(cluster: Cluster, group: str) -> Event:
    cluster.until_step(group, cluster.step(group) + 5)
    before = len(cluster.read("census.jsonl"))
    cluster.signal(group, signal.SIGUSR2, rank=0)
    until(lambda: len(cluster.read("census.jsonl")) > before, 120, "no census", cluster)
    return cluster.read("census.jsonl")[-1]


@pytest.mark.parametrize(
    ("groups", "ranks", "kills"),
    [
        (2, 1, 20),
        (3, 1, 60),
        (2, 2, 30),
    ],
)
@pytest.mark.long
def test_a_survivors_memory_does_not_grow(
    groups: int, ranks: int, kills: int, make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # torch's flight recorder grows by about 1 kB for each collective within the group, until it holds 2,000 of them.
    monkeypatch.setenv("TORCH_FR_BUFFER_SIZE", "0")
    script = Path(__file__).with_name("census_trainer.py")
    options = {"script": script, "steps": 10**8, "step_ms": 5, "fsdp": int(ranks > 1)}
    cluster = started(make_cluster, GROUPS[:groups], ranks, **options)
    *victims, survivor = GROUPS[:groups]

    def kill(count: int) -> Event:
        for number in range(count):
            victim = victims[number % len(victims)]
            cluster.kill(victim)
            restarted = time.time()
            cluster.start(victim, ranks)
            cluster.until_event(victim, "in_sync", 120, after=restarted)
        return census(cluster, survivor)

    cluster.until_step(survivor, FULL_HISTORY, 600)
    early, late = kill(WARM_UP), kill(kills)
    growth = {
        name: (late[name] - early[name]) / kills
        for name in ("native_bytes", "python_blocks", "threads", "files")
    }
    print("growth for each kill:", growth)
    assert growth["native_bytes"] < 8_000 and growth["python_blocks"] < 150
    assert growth["threads"] < 0.5 and growth["files"] < 0.9
