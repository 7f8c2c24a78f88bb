"""Typical training loops: a killed and restarted group is bit-identical in every later step."""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster import MakeCluster, finish, started

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(500)]
SCRIPT = Path(__file__).parent / "habits_trainer.py"
GROUPS = ["replica_0", "replica_1"]
WAITED_FOR = "all groups will wait"


@pytest.mark.variants(ci=1, long=1)
@pytest.mark.parametrize(
    ("habit", "waits"),
    [("average by hook", False), ("clipping", True), ("schedules", False), ("sam", False)],
)
def test_a_restarted_group_is_bit_identical_in_all_its_state(
    make_cluster: MakeCluster, habit: str, waits: bool
) -> None:
    # Where a replay is expected, the fetch lasts until some steps are recorded.
    script = {"script": SCRIPT} if waits else {"script": SCRIPT.with_name("slow_replay.py"), "inner": SCRIPT}
    cluster = started(make_cluster, GROUPS, habit=habit, **script)
    victim, recorded = GROUPS[1], []
    for _ in range(2):
        cluster.until_step(GROUPS[0], cluster.step(GROUPS[0]) + 10)
        when = cluster.kill(victim)
        cluster.until_step(GROUPS[0], cluster.step(GROUPS[0]) + 3)
        cluster.start(victim, must_replay=1)
        in_sync = cluster.until_event(victim, "in_sync", timeout_s=150, after=when)
        cluster.until_step(GROUPS[0], in_sync["step"] + 5)
        recorded.append(cluster.until_event(victim, "caught_up", after=when)["recorded_steps"])
    assert any(recorded) != waits, recorded
    for group in GROUPS:
        told = WAITED_FOR in (cluster.folder / f"{group}.0.log").read_text()
        assert told == waits, f"{group}: {told}"
    finish(cluster, GROUPS, GROUPS[:1])


@pytest.mark.long
def test_one_rank_that_cannot_replay_makes_its_whole_group_wait_for_the_state(
    make_cluster: MakeCluster,
) -> None:
    """As in a pipeline, only one rank keeps a manual average. No rank may step before the state has arrived."""
    cluster = started(make_cluster, GROUPS, ranks=2, script=SCRIPT, habit="average by hand", habit_rank=1)
    when = cluster.kill("replica_1")
    cluster.until_step("replica_0", cluster.step("replica_0") + 3)
    cluster.start("replica_1", 2)
    in_sync = cluster.until_event("replica_1", "in_sync", after=when)
    cluster.until_step("replica_0", in_sync["step"] + 5)
    joins = [event for event in cluster.events("replica_1", "catching_up") if event["time"] > when]
    assert len(joins) <= 2, joins
    finish(cluster, GROUPS, GROUPS[:1], ranks=2)
