"""However a script ends, the others continue at once, and its process has Python's own status: never SIGABRT."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest
from cluster import Cluster, MakeCluster, finish, started

from lighthouse.common import exit_status

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900), pytest.mark.usefixtures("full_shutdown")]
SCRIPT = Path(__file__).parent / "habits_trainer.py"
GROUPS = ["replica_0", "replica_1", "replica_2"]

STATUS = {
    "forward": 1,
    "backward": 1,
    "optimizer": 1,
    "loader": 1,
    "wait": 1,
    "lingering thread": 1,
    "exit": 3,
    "exit at once": 4,
    "interrupt": -signal.SIGINT,
}


def _end(cluster: Cluster, victim: str, how: str, ranks: int = 1, rank: int = 0) -> tuple[float, float]:
    """Start ``victim`` and wait for its exit. Return the survivors' stall and the time it took to exit, in seconds."""
    since = time.time()
    cluster.start(victim, ranks, ending=how, ending_after=5, ending_rank=rank)
    cluster.until_event(victim, "in_sync", timeout_s=150, after=since)
    process = cluster.processes[victim][rank]
    while process.poll() is None:
        assert time.time() < since + 240, cluster.logs()
        time.sleep(0.01)
    ended = time.time()
    committed = [event["time"] for event in cluster.events(victim, "commit") if event["time"] > since]
    cluster.until_step("replica_0", cluster.step("replica_0") + 3)
    return cluster.longest_gap("replica_0", committed[-1], ended + 1), ended - committed[-1]


@pytest.mark.parametrize("forks", [True, pytest.param(False, marks=pytest.mark.long)], ids=["forked", "cold"])
def test_every_ending_of_a_script_is_clean(make_cluster: MakeCluster, forks: bool) -> None:
    cluster = started(make_cluster, GROUPS, script=SCRIPT, habit="plain")
    cluster.forks = forks
    cluster.kill("replica_2")
    gaps: dict[str, tuple[float, float]] = {}
    for how, status in STATUS.items():
        gaps[how] = _end(cluster, "replica_2", how)
        assert cluster.processes["replica_2"][0].returncode == status, f"{how}: {cluster.logs()}"
        log = (cluster.folder / "replica_2.0.log").read_text()
        assert "terminate called" not in log and "Fatal Python error" not in log, log[-2000:]
    for how, (gap, end) in gaps.items():
        print(
            f"{how}: survivors stood still {gap:.3f} s, the process ended {end:.3f} s after its last commit"
        )
        assert gap < 5, gaps  # Heartbeats alone would take at least 5 s to detect it.
    cluster.start("replica_2")
    finish(cluster, GROUPS, GROUPS[:2])


def test_an_exception_in_another_thread_does_not_end_the_group(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, GROUPS[:2], script=SCRIPT, habit="plain", ending="thread")
    finish(cluster, GROUPS[:2], GROUPS[:2])
    assert "a mistake in the script" in (cluster.folder / "replica_0.0.log").read_text()


@pytest.mark.parametrize("rank", [pytest.param(0, marks=pytest.mark.long), 1])
def test_an_exception_on_any_rank_ends_its_group(make_cluster: MakeCluster, rank: int) -> None:
    cluster = started(make_cluster, GROUPS[:2], ranks=2, script=SCRIPT, habit="plain", step_ms=100)
    for how in ("forward", "backward"):
        gap, _ = _end(cluster, "replica_2", how, ranks=2, rank=rank)
        assert gap < 5, gap
        one, other = cluster.processes["replica_2"][rank], cluster.processes["replica_2"][1 - rank]
        assert one.returncode == 1, cluster.logs()
        assert other.wait(30) == 75, "the rest of the group ends, to be started again"
    finish(cluster, GROUPS[:2], GROUPS[:2], ranks=2)


@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("steps", [pytest.param(0, marks=pytest.mark.long), 2])
def test_all_ranks_report_a_refusal_whichever_exits_first(
    make_cluster: MakeCluster, first: int, steps: int
) -> None:
    cluster = make_cluster(expected=1, script=Path(__file__).parent / "refusing_trainer.py")
    cluster.start("replica_0", 2, steps=steps, first=first, go=cluster.folder / "go")
    ranks = cluster.processes["replica_0"]
    assert ranks[first].wait(100) == exit_status.REFUSED, cluster.logs()
    (cluster.folder / "go").touch()
    assert ranks[1 - first].wait(100) == exit_status.REFUSED, cluster.logs()
