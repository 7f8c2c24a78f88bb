"""However a script ends, the others continue at once, and its process has Python's own status: never SIGABRT."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
from cluster import NEVER_MS, Cluster, MakeCluster, finish, started

from lighthouse.common import exit_status

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900), pytest.mark.usefixtures("full_shutdown")]
SCRIPT = Path(__file__).parent / "habits_trainer.py"
SURVIVOR, VICTIM = GROUPS = ["replica_0", "replica_1"]
PLAIN = {"script": SCRIPT, "habit": "plain", "step_ms": 50, "timeout_ms": NEVER_MS}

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


def _end(cluster: Cluster, how: str, ranks: int = 1) -> None:
    """Start a group whose last rank ends in this way. Wait until it has, and the other group has gone on."""
    cluster.start(VICTIM, ranks, ending=how, ending_after=2, ending_rank=ranks - 1)
    cluster.until_event(VICTIM, "in_sync", after=cluster.started_at[VICTIM])
    assert cluster.processes[VICTIM][-1].wait(60) == STATUS[how], how
    cluster.until_step(SURVIVOR, cluster.step(SURVIVOR) + 3)


@pytest.mark.long
def test_every_ending_of_a_script_is_clean(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, [SURVIVOR], **PLAIN)
    for how in STATUS:
        _end(cluster, how)
        log = (cluster.folder / f"{VICTIM}.0.log").read_text()
        assert "terminate called" not in log and "Fatal Python error" not in log, log[-2000:]
    cluster.start(VICTIM)
    finish(cluster, GROUPS, [SURVIVOR])


@pytest.mark.long
def test_an_exception_in_another_thread_does_not_end_the_group(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, GROUPS, ending="thread", **PLAIN)
    finish(cluster, GROUPS, GROUPS)
    assert "a mistake in the script" in (cluster.folder / "replica_0.0.log").read_text()


def test_an_exception_on_any_rank_ends_its_group(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, [SURVIVOR], ranks=2, **PLAIN)
    _end(cluster, "backward", ranks=2)
    assert cluster.processes[VICTIM][0].wait(60) == 75, "the rest of the group ends, to be started again"
    cluster.assert_no_step_lost(SURVIVOR)
    cluster.assert_digests_equal(GROUPS, ranks=2)


@pytest.mark.parametrize(("first", "steps"), [(0, 2), (1, 0), (1, 2)])
def test_all_ranks_report_a_refusal_whichever_exits_first(
    make_cluster: MakeCluster, first: int, steps: int
) -> None:
    cluster = make_cluster(expected=1, script=Path(__file__).parent / "refusing_trainer.py")
    cluster.start("replica_0", 2, steps=steps, first=first, go=cluster.folder / "go")
    ranks = cluster.processes["replica_0"]
    assert ranks[first].wait(100) == exit_status.REFUSED, cluster.logs()
    (cluster.folder / "go").touch()
    assert ranks[1 - first].wait(100) == exit_status.REFUSED, cluster.logs()
