"""Real processes and signals: survivors lose no step, and a returning group is bit-identical."""

from __future__ import annotations

import random
import re
import signal
from pathlib import Path

import pytest
import torch
from cluster import NEVER_MS, Cluster, MakeCluster, finish, started

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(180)]
GROUPS = ["replica_0", "replica_1", "replica_2"]


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("rank", [pytest.param(0, marks=pytest.mark.smoke), 2])
def test_survivors_lose_no_step_and_a_killed_group_rejoins(make_cluster: MakeCluster, rank: int) -> None:
    """No limit can expire during this test, so the survivors must notice the death by themselves."""
    cluster = started(make_cluster, GROUPS, timeout_ms=NEVER_MS)
    victim = cluster.events("replica_0", "quorum")[-1]["members"][rank]
    survivors = [group for group in GROUPS if group != victim]
    when = cluster.kill(victim)
    step = cluster.step(survivors[0])
    for survivor in survivors:
        cluster.until_step(survivor, step + 3)
    cluster.start(victim)
    cluster.until_event(victim, "in_sync", after=when)
    finish(cluster, GROUPS, survivors)


@pytest.mark.long
def test_a_loop_on_the_low_level_calls_survives_kills(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, GROUPS, manual=1)
    for victim in ("replica_0", "replica_2"):
        when = cluster.kill(victim)
        cluster.start(victim)
        cluster.until_event(victim, "in_sync", after=when)
    finish(cluster, GROUPS, GROUPS)


@pytest.mark.long
def test_a_group_killed_while_it_heals_rejoins(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, GROUPS, state_mb=64)
    when = cluster.kill("replica_2")
    cluster.start("replica_2")
    cluster.until_event("replica_2", "fetch_started", after=when)
    when = cluster.kill("replica_2")
    cluster.start("replica_2")
    cluster.until_event("replica_2", "in_sync", after=when)
    finish(cluster, GROUPS, ["replica_0", "replica_1"])


def test_training_continues_while_the_lighthouse_is_down(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, GROUPS)
    cluster.kill_lighthouse()
    step = cluster.step("replica_0")
    cluster.until_step("replica_0", step + 20)
    cluster.start_lighthouse()
    cluster.until_step("replica_0", step + 40)
    finish(cluster, GROUPS, GROUPS)
    assert all(len(cluster.events(group, "quorum")) == 1 for group in GROUPS[:1]), (
        "it takes up the running quorum"
    )


@pytest.mark.long
def test_training_continues_when_the_lighthouse_and_a_group_are_killed_together(
    make_cluster: MakeCluster,
) -> None:
    cluster = started(make_cluster, GROUPS)
    cluster.kill_lighthouse()
    cluster.kill("replica_1")
    cluster.start_lighthouse()
    step = cluster.step("replica_0")
    cluster.until_step("replica_0", step + 5)
    cluster.start("replica_1")
    finish(cluster, GROUPS, ["replica_0", "replica_2"])


@pytest.mark.long
def test_a_killed_rank_ends_only_its_own_group(make_cluster: MakeCluster) -> None:
    groups = GROUPS[:2]
    cluster = started(make_cluster, groups, ranks=2, fsdp=1)
    when = cluster.kill("replica_1", rank=0)
    assert cluster.wait("replica_1", 30) != 0
    step = cluster.step("replica_0")
    cluster.until_step("replica_0", step + 3)
    cluster.start("replica_1", ranks=2)
    cluster.until_event("replica_1", "in_sync", after=when)
    finish(cluster, groups, ["replica_0"], ranks=2)


def test_after_a_total_loss_all_groups_resume_from_the_newest_checkpoint(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """Rule L5: each group saves to its own disk at different steps. The newest checkpoint is streamed to the rest."""
    every = {"replica_0": 1000, "replica_1": 4, "replica_2": 9}
    cluster = make_cluster(expected=3, checkpoints=tmp_path)
    for life in range(2):
        for group in GROUPS:
            cluster.start(group, checkpoint_every=every[group])
        reached = max(cluster.step(group) for group in GROUPS)
        for group in GROUPS:
            cluster.until_step(group, reached + 10, timeout_s=90)
        if life == 1:
            break
        for group in GROUPS:
            cluster.kill(group)
        last = max(cluster.step(group) for group in GROUPS)
        heads = {
            path.stem: torch.load(path, weights_only=True)["head"] for path in sorted(tmp_path.glob("*.pt"))
        }
    newest = max(heads.values(), key=lambda head: (head[1], head[0]))
    sources = [group for group, head in heads.items() if head == newest]
    formed = cluster.lighthouse_events("formed")
    restart = next(event for event in formed if event["base_step"] == newest[0])
    ids = [event["quorum_id"] for event in formed]
    assert ids == sorted(set(ids))
    assert restart["quorum_id"] > newest[1]
    told = "\n".join(event["text"] for event in cluster.lighthouse_events("announce"))
    loss = re.search(rf"training resumes from step {newest[0]}, (\d+) steps are lost", told)
    # The Lighthouse knows the steps that members reported in their heartbeats.
    assert loss is not None, told
    assert int(loss[1]) <= last - newest[0]
    for group in GROUPS:
        fetched = [
            event for event in cluster.events(group, "fetched") if event["time"] > start_of(cluster, group)
        ]
        assert len(fetched) == (group not in sources)
        # On a busy machine, a group that arrives after ``restart_timeout`` finds the others already training.
        assert all(event["step"] >= newest[0] for event in fetched)
        assert len(cluster.events(group, "caught_up")) == len(fetched)
    for group in GROUPS:
        cluster.signal(group, signal.SIGTERM)
    for group in GROUPS:
        assert cluster.wait(group, 60) == 0, cluster.logs()
    cluster.assert_digests_equal(GROUPS, at_least=10)


@pytest.mark.long
def test_random_kills_lose_no_step(make_cluster: MakeCluster) -> None:
    """Random victims at random moments, one or two at a time, some of them killed again while they heal."""
    cluster = started(make_cluster, GROUPS, state_mb=8)
    chance = random.Random(4)
    for _ in range(4):
        for group in GROUPS:
            assert cluster.processes[group][0].poll() is None, f"{group} died by itself"
        wait_for_step = max(cluster.step(group) for group in GROUPS) + chance.randrange(4)
        victims = chance.sample(GROUPS, chance.choice([1, 1, 2]))
        survivor = next(group for group in GROUPS if group not in victims)
        if not is_in_sync(cluster, survivor):
            cluster.until_event(survivor, "in_sync", after=start_of(cluster, survivor))
        cluster.until_step(survivor, wait_for_step)
        for victim in victims:
            cluster.kill(victim)
            cluster.start(victim)
        cluster.until_step(survivor, cluster.step(survivor) + 2)
        if chance.random() < 0.7:
            for victim in victims:
                cluster.until_event(victim, "in_sync", after=start_of(cluster, victim))
    for group in GROUPS:
        if not is_in_sync(cluster, group):
            cluster.until_event(group, "in_sync", after=start_of(cluster, group))
    finish(cluster, GROUPS, GROUPS)
    assert not [
        one
        for group in GROUPS
        for one in cluster.events(group)
        if one["kind"] in ("divergence", "not_compared")
    ]


def start_of(cluster: Cluster, group: str) -> float:
    """Return when the group's current incarnation began. The process may not have logged it yet."""
    return cluster.started_at[group]


def is_in_sync(cluster: Cluster, group: str) -> bool:
    life = [event for event in cluster.events(group) if event["time"] > start_of(cluster, group)]
    return any(
        event["kind"] == "in_sync" or (event["kind"] == "quorum" and event["in_sync"]) for event in life
    )


@pytest.mark.long
def test_a_group_with_a_frozen_rank_is_evicted_and_rejoins(make_cluster: MakeCluster) -> None:
    groups = GROUPS[:2]
    cluster = started(make_cluster, groups, ranks=2, fsdp=1, timeout_ms=12_000)
    when = cluster.signal("replica_1", signal.SIGSTOP, rank=1)
    cluster.until_step("replica_0", cluster.step("replica_0") + 5)
    cluster.signal("replica_1", signal.SIGCONT, rank=1)
    cluster.until_event("replica_1", "in_sync", after=when)
    finish(cluster, groups, ["replica_0"], ranks=2)


def test_sigterm_makes_a_group_leave_gracefully(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, GROUPS, leave_patience_ms=10_000)
    cluster.signal("replica_1", signal.SIGTERM)
    assert cluster.wait("replica_1", 30) == 0
    assert len(cluster.events("replica_1", "left")) == 1
    finish(cluster, ["replica_0", "replica_2"], ["replica_0", "replica_2"])
    assert [event for group in GROUPS for event in cluster.events(group, "fault")] == []
