"""Real processes behind a link so slow that one transfer takes several times ``timeout_ms`` (rule M18)."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import Cluster, MakeCluster, clusters, started, until
from netns import Network, why_impossible

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]
A, B = GROUPS = ["replica_0", "replica_1"]
TIMEOUT_S = 4


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    if reason := why_impossible():
        pytest.skip(reason)
    monkeypatch.setenv("TORCHFT_LIGHTHOUSE_HEARTBEAT_TIMEOUT_MS", str(1000 * TIMEOUT_S))
    network = Network(["lighthouse", *GROUPS])
    yield network
    network.close()


@pytest.fixture
def make(network: Network, tmp_path: Path) -> Iterator[MakeCluster]:
    def on_network(folder: Path, **options: object) -> Cluster:
        return Cluster(folder, network=network, timeout_ms=1000 * TIMEOUT_S, **options)

    yield from clusters(tmp_path, on_network)


def until_slow_commit(cluster: Cluster, contributors: int) -> None:
    """Wait for a step that took three timeouts and was committed at its first attempt."""

    def found() -> bool:
        return any(
            one["waited_s"] >= 3 * TIMEOUT_S and (one["contributors"], one["retries"]) == (contributors, 0)
            for one in cluster.events(A, "commit")
        )

    until(found, 120, "no slow step was committed", cluster)


@pytest.mark.long
def test_diloco_commits_a_sync_of_three_timeouts_and_still_evicts_a_frozen_peer(
    make: MakeCluster, network: Network
) -> None:
    script = Path(__file__).with_name("diloco_trainer.py")
    cluster = started(make, GROUPS, script=script, width=56_000, sync_every=2)  # 4 MB of parameters
    network.limit(B, 300_000)
    until_slow_commit(cluster, contributors=2)
    frozen = time.time()
    cluster.signal(B, signal.SIGSTOP)
    assert cluster.until_event(A, "quorum", 60, after=frozen)["members"] == [A]
    cluster.assert_digests_equal(GROUPS, at_least=2)


@pytest.mark.long
def test_after_an_overflow_the_others_wait_for_a_download_of_three_timeouts(
    make: MakeCluster, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TORCHFT_PLUS_CATCH_UP_MAX_MB", "0.1")
    monkeypatch.setenv("TORCHFT_PLUS_STATE_TRANSPORT", "http")
    cluster = started(make, GROUPS, state_mb=48)
    killed = cluster.kill(B)
    network.limit(B, 3_500_000)
    cluster.start(B)
    until_slow_commit(cluster, contributors=1)  # The joiner finishes its download, and replays this step too.
    cluster.until_event(B, "in_sync", 60, after=killed)
    assert sum(one["time"] > killed for one in cluster.events(B, "fetch_started")) == 1
    assert "This time, all groups will wait for the download" in cluster.logs()
    cluster.until_step(B, cluster.step(A) + 5)
    cluster.assert_digests_equal(GROUPS, at_least=5)
