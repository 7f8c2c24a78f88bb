"""Kills and joins on torch's own reconfigurable NCCL backend, and with communicators that are built ahead."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import MakeCluster, clusters, started, until
from gpu_cluster import GpuCluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]


@pytest.fixture
def make(tmp_path: Path) -> Iterator[MakeCluster]:
    yield from clusters(tmp_path, GpuCluster)


def test_torchs_nccl_survives_a_kill_and_a_return(make: MakeCluster) -> None:
    cluster = started(make, ["a", "b", "c"], process_group="torch_nccl", timeout_ms=60_000)
    killed = cluster.kill("a")
    cluster.until_step("b", cluster.step("b") + 3)
    cluster.start("a")
    cluster.until_event("a", "in_sync", 120, after=killed)
    cluster.until_step("a", cluster.step("b") + 3)
    for survivor in "bc":
        cluster.assert_no_step_lost(survivor)
    # The trainer exits at a wrong average. The fake's rules for a handle are stricter than torch's watchdog.
    assert all(map(cluster.is_alive, "abc"))
    cluster.assert_digests_equal(["a", "b", "c"], at_least=3)


def test_a_group_trains_while_the_init_of_a_join_hangs(make: MakeCluster) -> None:
    cluster = started(make, ["a", "b"], variables={"TORCHFT_PLUS_BUILD_AHEAD": "true"}, timeout_ms=240_000)
    cluster.order("a", {"init.hang_ms": 200_000})
    cluster.start("c")
    until(lambda: cluster.has_met_fault("a", "init"), 60, "the init did not begin", cluster)
    cluster.until_step("a", cluster.step("a") + 5, timeout_s=30)
    cluster.order("a", {"end_hangs": 1})
    cluster.until_event("c", "in_sync")
    until(lambda: cluster.counters("a")["communicators"] == 1, 30, "the old communicator is left", cluster)
    assert cluster.counters("a")["init.reached"] == 2
    cluster.assert_clean(["a", "b", "c"])
    cluster.assert_no_step_lost("a")
