"""Whole runs of torchtitan whose groups train independently and synchronise periodically."""

from __future__ import annotations

import importlib.util
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

if importlib.util.find_spec("torchtitan") is None:  # Importing it needs our patches.
    pytest.skip("needs torchtitan", allow_module_level=True)

from titan_runs import LOSS, TENSORBOARD, Runs

pytestmark = [pytest.mark.titan, pytest.mark.timeout(400)]
REPLICAS = ("replica_0", "replica_1")


@pytest.fixture
def runs(tmp_path: Path) -> Iterator[Runs]:
    started = Runs(tmp_path)
    yield started
    started.close()


def semi_sync(method: str, **keys: object) -> list[str]:
    return [
        f"--fault_tolerance.{key}={value}"
        for key, value in {"semi_sync_method": method, "min_replica_size": 2, **keys}.items()
    ]


def start(
    runs: Runs, steps: int, *arguments: str, replicas: tuple[str, ...] = REPLICAS, **more: str
) -> list[Any]:
    return [runs.start(r, steps, *arguments, groups=2, REPLICA_ID=r, **more) for r in replicas]


def compared_digests(runs: Runs) -> int:
    """Digests of what is shared are the same on all groups after each sync; returns how many were compared."""
    digests: dict[tuple[int, int], list[str]] = {}
    for replica in REPLICAS:
        for event in runs.events(replica, "digest"):
            digests.setdefault((event["step"], event["quorum_id"]), []).append(event["digest"])
    assert all(len(set(found)) == 1 for found in digests.values())
    return sum(len(found) > 1 for found in digests.values())


@pytest.mark.long
@pytest.mark.e2e
def test_a_killed_group_heals_and_the_survivor_loses_no_inner_step(runs: Runs) -> None:
    """Two groups are needed for a sync, so the survivor waits in it for the one that was killed."""
    window, steps = 10, 80
    arguments = semi_sync("diloco", sync_steps=20, num_fragments=2, fragment_sync_delay=2)
    arguments.append(TENSORBOARD)
    runs.enable_wandb()
    runs.start_lighthouse(expected=2)
    (survivor,) = start(runs, steps, *arguments, replicas=REPLICAS[1:])
    (victim,) = start(runs, steps, *arguments, replicas=REPLICAS[:1], TITAN_DIE_IN_SYNC="3")
    assert victim.wait(150) == -signal.SIGKILL, runs.tails()
    (again,) = start(runs, steps, *arguments, replicas=REPLICAS[:1])
    assert [survivor.wait(200), again.wait(60)] == [0, 0], runs.tails()
    commits = runs.events("replica_1", "commit")
    assert [event["step"] for event in commits] == list(range(1, steps // window + 1))
    assert all(event["contributed"] for event in commits), "the survivor lost inner steps"
    assert runs.events("replica_0", "in_sync"), "the group that came back never was in sync"
    one, other = runs.result("replica_1"), runs.result("replica_0")
    assert one == other
    assert one["step"] == steps
    assert compared_digests(runs) >= 4
    # Batches of the window in which the group rejoined are read again. Those of a second window that was too
    # early for its fragment count in the next sync.
    in_sync = runs.events("replica_0", "in_sync")[-1]["time"]
    counted = [event["contributed"] for event in runs.events("replica_0", "commit")]
    early = sum(not e["contributed"] and e["time"] > in_sync for e in runs.events("replica_0", "commit"))
    assert 2 < sum(counted) < steps // window
    assert one["tokens"] == 32 * window * (steps // window + sum(counted) + max(0, early - 1))
    # The victim was the first of the quorum, and so the writer of the metrics.
    tags = runs.metrics()
    assert list(tags[LOSS]) == list(range(1, steps + 1))
    assert tags["ft/syncs"] == {step: step // window for step in range(window, steps + 1)}
    assert tags["ft/batches_lost"][steps] == 0
    assert [tags["n_tokens_seen"][step] for step in (1, window, steps)] == [64, 64 * window, one["tokens"]]
    if runs.wandb:
        assert [step for step, _ in runs.wandb.points(LOSS)] == list(tags[LOSS])
        assert runs.wandb.finished == [run.name for run in runs.folder.glob("dump/tb/*")]
