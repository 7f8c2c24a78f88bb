"""Kills and returns on torch's own reconfigurable NCCL backend."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import MakeCluster, clusters, started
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
