"""A flipped bit, or a script that differs between groups: the run detects it, and heals or stops (P11)."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from cluster import Cluster, Event, MakeCluster, clusters, end, started, until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]
SCRIPT = Path(__file__).with_name("sentinel_trainer.py")
GROUPS = ["replica_0", "replica_1", "replica_2"]
STATUS = 76
WITHIN = 8
"""Commits, in addition to ``digest_every``, within which a difference is named. A head's digest is sent in the next step."""


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[MakeCluster]:
    """As the fixture of the same name, with ranks that are forked."""
    yield from clusters(tmp_path, partial(Cluster, script=SCRIPT))


def verdict(cluster: Cluster, after: float = 0.0, timeout_s: float = 60) -> Event:
    """Return the first verdict. A group that learns it from a peer before it has all blocks logs none itself."""

    def said() -> list[Event]:
        events = [event for group in cluster.processes for event in cluster.events(group, "divergence")]
        return sorted((event for event in events if event["time"] > after), key=lambda event: event["time"])

    until(lambda: bool(said()), timeout_s, "nobody has seen a difference", cluster)
    return said()[0]


def flipped_at(cluster: Cluster, group: str) -> int:
    """Return the step at which the group flipped its bit. Call after the verdict."""
    (step,) = re.findall(
        r"flipped a bit of a \w+ at step (\d+)", (cluster.folder / f"{group}.0.log").read_text()
    )
    return int(step)


def verdicts(cluster: Cluster) -> set[tuple[int, str]]:
    """Return the verdicts of all groups."""
    events = [event for group in cluster.processes for event in cluster.events(group, "divergence")]
    return {(event["step"], event["reason"]) for event in events}


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(
    ("what", "item", "victim"),
    [("moment", "optimizer/2/exp_avg", "replica_0"), ("buffer", "teacher/running_var", "replica_2")],
)
def test_a_flipped_bit_is_named_and_healed(
    make_cluster: MakeCluster, what: str, item: str, victim: str
) -> None:
    cluster = started(make_cluster, GROUPS, flip=what)
    before = cluster.step("replica_0")
    cluster.signal(victim, signal.SIGUSR1)
    event = verdict(cluster)
    assert event["outcome"] == "heal" and event["condemned"] == [victim], event
    assert item in event["items"], event
    assert before - 1 <= event["equal_until"] <= event["step"], event
    assert event["step"] <= flipped_at(cluster, victim) + WITHIN, event
    healed = cluster.until_event(victim, "in_sync")
    end(cluster, GROUPS)
    cluster.assert_digests_equal(GROUPS, at_least=3, since=healed["step"] + 1)
    assert len(verdicts(cluster)) == 1
    for group in GROUPS:
        if group != victim:
            cluster.assert_no_step_lost(group)
            assert not cluster.events(group, "catching_up")
    assert len(cluster.events(victim, "start")) == 1, "it heals without a restart"


@pytest.mark.long
def test_a_flipped_bit_on_one_rank_of_a_sharded_group_is_healed(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, GROUPS, ranks=2, flip="parameter", fsdp=1)
    cluster.signal("replica_1", signal.SIGUSR1, rank=1)
    event = verdict(cluster)
    assert event["condemned"] == ["replica_1"] and "group rank 1" not in event["reason"]
    assert "model/2.weight" in event["items"]
    healed = cluster.until_event("replica_1", "in_sync")
    end(cluster, GROUPS)
    cluster.assert_digests_equal(GROUPS, ranks=2, at_least=3, since=healed["step"] + 1)


@pytest.mark.long
def test_a_joiner_detects_a_donor_with_a_flipped_bit(make_cluster: MakeCluster) -> None:
    """The bit flips before the joiner arrives and before any comparison, so only the donors' digests reveal it."""
    groups = [*GROUPS, "replica_3"]
    cluster = started(make_cluster, groups, flip="parameter", digest_every=200, state_mb=16)
    cluster.signal("replica_0", signal.SIGUSR1)
    when = cluster.kill("replica_3")
    cluster.start("replica_3")
    cluster.until_event("replica_3", "in_sync", after=when)
    fetched = cluster.events("replica_3", "fetched")[-1]
    assert any("differs from that of" in note for note in fetched["notes"]), fetched
    event = verdict(cluster, timeout_s=120)
    assert event["condemned"] == ["replica_0"], event
    cluster.until_event("replica_0", "in_sync", after=event["time"])
    end(cluster, groups)


def test_two_groups_that_differ_end_the_run(make_cluster: MakeCluster) -> None:
    groups = GROUPS[:2]
    cluster = started(make_cluster, groups, flip="parameter")
    before = cluster.step("replica_0")
    cluster.signal("replica_1", signal.SIGUSR1)
    for group in groups:
        assert cluster.wait(group, 60) == STATUS, cluster.logs()
        log = (cluster.folder / f"{group}.0.log").read_text()
        said = [line for line in log.splitlines() if line.startswith("torchft-plus: replicas ")]
        assert len(said) == 1 and "'model/2.weight'" in said[0] and "equal until step" in said[0]
        assert "replica_0 and replica_1" in said[0]
    event = verdict(cluster)
    assert event["outcome"] == "end" and event["condemned"] == []
    assert before - 1 <= event["equal_until"] <= flipped_at(cluster, "replica_1") + 2


def test_two_groups_that_differ_continue_if_on_divergence_is_warn(make_cluster: MakeCluster) -> None:
    groups = GROUPS[:2]
    cluster = started(make_cluster, groups, flip="parameter", on_divergence="warn")
    cluster.signal("replica_1", signal.SIGUSR1)
    event = verdict(cluster)
    assert event["outcome"] == "warn"
    end(cluster, groups)
    assert len(verdicts(cluster)) == 1, "it is said once"


def test_another_learning_rate_on_one_group_is_named_and_healed(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(expected=3)
    for group in GROUPS:
        cluster.start(group, lr_once="0.02" if group == "replica_1" else "0.01")
    event = verdict(cluster, timeout_s=90)
    assert event["condemned"] == ["replica_1"] and event["items"] == ["optimizer group 0 lr"], event
    assert event["step"] == event["equal_until"] + 1 == 5, "before a step is applied with it"
    cluster.until_event("replica_1", "in_sync")
    end(cluster, GROUPS)
    cluster.assert_digests_equal(GROUPS, at_least=3)


@pytest.mark.long
def test_a_tensor_that_differs_in_every_group_ends_the_run_and_the_error_names_the_fix(
    make_cluster: MakeCluster,
) -> None:
    cluster = make_cluster(expected=3, own_tensor=1)
    for group in GROUPS:
        cluster.start(group)
    for group in GROUPS:
        assert cluster.wait(group, 90) == STATUS, cluster.logs()
        event = verdict(cluster)
        assert "'own/own'" in event["reason"] and "shared=False" in event["reason"], event
        assert "local_buffers=" in event["reason"] and "flipped" not in event["reason"], event
