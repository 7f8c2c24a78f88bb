"""Kills and returns with the other ways to build a communicator."""

from __future__ import annotations

import pytest
from cluster import MakeCluster, finish, started

pytestmark = pytest.mark.e2e


@pytest.mark.timeout(240)
def test_torchs_reconfigurable_gloo_survives_a_kill_and_a_return(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, ["a", "b", "c"], process_group="torch_gloo")
    killed = cluster.kill("a")
    cluster.until_step("b", cluster.step("b") + 3)
    cluster.start("a")
    cluster.until_event("a", "in_sync", 120, after=killed)
    finish(cluster, ["a", "b", "c"], ["b", "c"])
    assert "could not find gloo's sockets" not in cluster.logs()


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_return_uses_the_communicator_that_was_built_ahead(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TORCHFT_PLUS_BUILD_AHEAD", "true")
    cluster = started(make_cluster, ["a", "b"], timeout_ms=60_000)
    killed = cluster.kill("a")
    cluster.until_step("b", cluster.step("b") + 3)
    cluster.start("a")
    cluster.until_event("a", "in_sync", 120, after=killed)
    finish(cluster, ["a", "b"], ["b"])
    assert all("was built ahead" in (cluster.folder / f"{group}.0.log").read_text() for group in "ab")
