"""Real processes read data with workers, are killed and restart: each sample is committed once."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from cluster import Cluster, MakeCluster, until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
TRAINER = Path(__file__).with_name("data_trainer.py")
SLOW_MS, FAST_MS = 700, 10
GROUPS = ["replica_0", "replica_1", "replica_2"]


@pytest.fixture(autouse=True)
def three_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "3")


def pace(folder: Path, step_ms: int) -> None:
    """Set the step time. Slow steps while a group is away leave data for it to read after it returns."""
    (folder / "pace.new").write_text(str(step_ms))
    (folder / "pace.new").replace(folder / "pace")


def started(make: MakeCluster, folder: Path, **settings: object) -> Cluster:
    pace(folder, SLOW_MS)
    cluster = make(expected=3, script=TRAINER, results=folder, **settings)
    for group in GROUPS:
        cluster.start(group)
    for group in GROUPS:
        cluster.until_step(group, 2, timeout_s=180)
    return cluster


def counts(cluster: Cluster, folder: Path, epochs: int) -> torch.Tensor:
    """Return how often each sample was committed, which all groups agree on at the end."""
    pace(folder, FAST_MS)
    for group in GROUPS:
        assert cluster.wait(group, 240) == 0, cluster.logs()
    found = [torch.load(folder / f"{group}.pt", weights_only=True) for group in GROUPS]
    assert all(torch.equal(one["counts"], found[0]["counts"]) for one in found)
    assert all(one["positions"] == found[0]["positions"] for one in found)
    samples = len(found[0]["counts"])
    if "stream" not in str(found[0]["positions"]):
        assert sum(found[0]["positions"].values()) == epochs * samples
    cluster.assert_digests_equal(GROUPS, at_least=5)
    assert (found[0]["counts"] - found[0]["counts"].round()).abs().max() < 0.01
    return found[0]["counts"].round().int()


@pytest.mark.parametrize(
    "options",
    [
        {"kind": "stream", "workers": 1},
        pytest.param({"accumulate": 3, "batch": 2, "forks": 1}, marks=pytest.mark.long),
    ],
    ids=["stream", "map"],
)
def test_every_sample_of_an_epoch_is_committed_once_through_a_kill_and_an_eviction(
    make_cluster: MakeCluster, tmp_path: Path, options: dict[str, Any]
) -> None:
    """The evicted process survives, and yields again the batches that it had drawn."""
    cluster = started(make_cluster, tmp_path, samples=1003, timeout_ms=24_000, **options)
    killed = cluster.kill("replica_0")
    cluster.start("replica_0")
    cluster.until_event("replica_0", "in_sync", timeout_s=180, after=killed)
    frozen = cluster.signal("replica_1", signal.SIGSTOP)
    cluster.until_step("replica_0", cluster.step("replica_0") + 3)
    cluster.signal("replica_1", signal.SIGCONT)
    cluster.until_event("replica_1", "in_sync", timeout_s=180, after=frozen)
    found = counts(cluster, tmp_path, 1)
    assert (found == 1).all(), {i: n for i, n in enumerate(found.tolist()) if n != 1}


@pytest.mark.long
def test_a_restart_of_the_whole_job_resumes_from_the_checkpoint(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """Samples after the checkpoint are trained again from the same state, so they count once."""
    cluster = started(make_cluster, tmp_path, samples=603, epochs=2, checkpoint_at=7, forks=1)
    pace(tmp_path, SLOW_MS // 7)
    until(lambda: (tmp_path / "checkpoint.pt").exists(), 180, "no checkpoint", cluster)
    cluster.until_step("replica_0", 12)
    for group in GROUPS:
        cluster.kill(group)
    reached = max(cluster.step(group) for group in GROUPS)
    saved = torch.load(tmp_path / "checkpoint.pt", weights_only=True)
    assert saved["head"][0] < reached
    assert saved["model"]["counts"].round().int().max() == 1
    for group in GROUPS:
        cluster.start(group)
    found = counts(cluster, tmp_path, 2)
    assert (found == 2).all(), {i: n for i, n in enumerate(found.tolist()) if n != 2}


def test_samples_of_a_skipped_step_are_reported(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """A retry would give the same non-finite gradient, so the batch is skipped and its range is reported."""
    cluster = started(make_cluster, tmp_path, samples=203, epochs=2, spoiled=150, forks=1)
    found = counts(cluster, tmp_path, 2)
    lost = {i for i, n in enumerate(found.tolist()) if n != 2}
    assert 150 in lost and set(found[list(lost)].tolist()) == {1}
    told = [event for group in GROUPS for event in cluster.events(group, "samples_skipped")]
    assert sum(event["end"] - event["start"] for event in told) == len(lost)
    assert len({event["step"] for event in told}) == 1
