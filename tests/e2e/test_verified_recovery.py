"""A returning group is verified before it counts, with real processes (rules M15 to M17)."""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster import Cluster, MakeCluster, finish, started
from test_constant_batch import MICROBATCHES, assert_as_without_failures, bring_in
from test_diloco import assert_no_inner_step_lost

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]
HERE = Path(__file__).parent
A, B = GROUPS = ["replica_0", "replica_1"]


def around(inner: str) -> dict[str, Path]:
    return {"script": HERE / "slow_replay.py", "inner": HERE / inner}


def bring_back(cluster: Cluster, group: str, ranks: int = 1, **settings: object) -> list[int]:
    """Kill a group and wait until it is in sync again. Returns how many steps each of its fetches had recorded."""
    when = cluster.kill(group)
    cluster.start(group, ranks, **settings)
    cluster.until_step(group, cluster.until_event(group, "in_sync", 90, after=when)["step"] + 2)
    return [event["recorded_steps"] for event in cluster.events(group, "caught_up") if event["time"] > when]


@pytest.mark.variants(ci=0, long=1)
@pytest.mark.parametrize(
    ("inner", "ranks", "options"),
    [
        ("trainer.py", 2, {"fsdp": 1, "state_mb": 12, "skips_ballast": 1}),
        ("diloco_trainer.py", 1, {"step_ms": 3, "fragments": 2}),
    ],
    ids=["fsdp", "diloco"],
)
def test_a_wrong_replay_is_dropped_once_and_later_recoveries_do_not_replay(
    make_cluster: MakeCluster, inner: str, ranks: int, options: dict[str, int]
) -> None:
    cluster = started(make_cluster, GROUPS, ranks, replay="wrong", **around(inner), **options)
    replayed, fetched_exactly = bring_back(cluster, B, ranks, must_replay=1)
    assert replayed > 0 and fetched_exactly == 0
    assert bring_back(cluster, B, ranks) == [0]
    (rejection,) = cluster.events(B, "replay_rejected")
    assert all(name.startswith(("model/0.weight", "outer_parameters/")) for name in rejection["items"])
    assert (cluster.folder / f"{B}.0.log").read_text().count(repr(rejection["items"][0])) == 1
    finish(cluster, GROUPS, [A], ranks)
    assert not cluster.events(A, "skip") and not cluster.events(A, "divergence")
    if "state_mb" in options:
        sizes = [event["size_bytes"] for event in cluster.events(B, "fetched")]
        assert sizes and all(0 < size < 4 << 20 for size in sizes), "the constant tensor was fetched"
    else:
        assert_no_inner_step_lost(cluster, A)


@pytest.mark.long
def test_a_replay_that_cannot_be_digested_is_dropped(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, GROUPS, replay="undigestable", **around("trainer.py"))
    replayed, fetched_exactly = bring_back(cluster, B, must_replay=1)
    assert replayed > 0 and fetched_exactly == 0
    assert "could not be verified" in (cluster.folder / f"{B}.0.log").read_text()
    finish(cluster, GROUPS, [A])


def test_a_constant_batch_with_a_wrong_replay_matches_plain_torch(make_cluster: MakeCluster) -> None:
    options = {"shards": MICROBATCHES, "noisy": 0, "options": '{"audit_every": 1}', "replay": "wrong"}
    cluster = make_cluster(expected=2, **around("constant_trainer.py"), **options)
    bring_in(cluster, "ab")
    bring_back(cluster, "b", must_replay=1)
    assert len(cluster.events("b", "replay_rejected")) == 1 and not cluster.events("a", "skip")
    assert_as_without_failures(cluster)


@pytest.mark.long
def test_muon_on_fsdp_with_an_evaluation_replays_in_lock_step_and_passes_its_check(
    make_cluster: MakeCluster,
) -> None:
    cluster = started(make_cluster, GROUPS, 2, **around("muon_trainer.py"))
    (replayed,) = bring_back(cluster, B, 2, must_replay=1)
    assert replayed > 3
    loaded, verified = cluster.events(B, "caught_up")[-1], cluster.events(B, "in_sync")[-1]
    assert loaded["step"] == verified["step"], "the check has cost a step"
    finish(cluster, GROUPS, [A], 2)


def test_noise_from_the_global_generator_survives_a_recovery(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, GROUPS, noise="global", **around("noisy_trainer.py"))
    assert bring_back(cluster, B)[-1] == 0
    cluster.until_step(B, cluster.step(B) + 3)
    cluster.assert_no_step_lost(A)
    cluster.assert_digests_equal(GROUPS)
    assert cluster.events(A, "commit")[-1]["contributors"] == 2


@pytest.mark.long
def test_a_group_that_can_never_be_equal_exits_and_the_others_continue(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, GROUPS, noise="own", script=HERE / "noisy_trainer.py")
    cluster.kill(B)
    cluster.start(B)
    assert cluster.wait(B) == 80
    assert "'model/weight'" in cluster.events(B, "fatal")[0]["reason"]
    cluster.until_step(A, cluster.step(A) + 3)
    cluster.assert_no_step_lost(A)
    cluster.assert_digests_equal(GROUPS)
    since = cluster.events(B, "in_sync")[-1]["step"]
    assert sum(one["contributors"] == 2 for one in cluster.events(A, "commit") if one["step"] > since) == 1


@pytest.mark.long
def test_a_group_whose_replay_hangs_exits_and_rejoins_without_a_replay(make_cluster: MakeCluster) -> None:
    cluster = started(
        make_cluster, GROUPS, 2, replay="hangs", timeout_ms=8_000, fsdp=1, **around("trainer.py")
    )
    cluster.kill(B)
    cluster.start(B, 2)
    assert cluster.wait(B) == 75
    assert bring_back(cluster, B, 2) == [0]
    finish(cluster, GROUPS, [A], 2)
