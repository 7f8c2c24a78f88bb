"""Problems of long runs outside the protocol, with real processes and torchdata's loader."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from attacker import attack
from cluster import Cluster, MakeCluster, clusters, finish, started, until
from run_security import TOKEN

from lighthouse.common.security import Security

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]
A, B = GROUPS = ["replica_0", "replica_1"]


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[MakeCluster]:
    yield from clusters(tmp_path, partial(Cluster, script=Path(__file__).with_name("weeks_trainer.py")))


def numbers(cluster: Cluster, group: str, kind: str, after: float = 0.0) -> list[int]:
    return [event["number"] for event in cluster.events(group, kind) if event["time"] > after]


@pytest.mark.long
def test_a_slow_reader_resumes_from_its_state_while_the_others_train(make_cluster: MakeCluster) -> None:
    cluster = started(make_cluster, GROUPS, 2, state_every=40)
    cluster.until_step(B, 90)
    killed = cluster.kill(B)
    cluster.start(B, 2, read_ms=70)
    first = cluster.until_event(B, "trained", after=killed)
    position = sum(
        event["contributors"] == 2 for event in cluster.events(A, "commit") if event["step"] < first["step"]
    )
    assert first["number"] == position, "no batch is lost or repeated"
    again = [
        event
        for event in cluster.events(B, "read")
        if event["time"] > killed and 2 <= event["number"] < position
    ]
    assert len(again) >= 32 and again[0]["number"] >= 48, "it starts at a state that it can check"
    assert cluster.events(B, "in_sync")[-1]["time"] > again[-1]["time"]
    meanwhile = [
        event for event in cluster.events(A, "commit") if again[0]["time"] < event["time"] < again[-1]["time"]
    ]
    assert len(meanwhile) >= len(again) // 4 > 0, "the others stood still"
    finish(cluster, GROUPS, [A], 2)


def test_a_group_with_nans_abstains_and_is_named(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(expected=2)
    cluster.start(A, 2)
    cluster.start(B, 2, nan="5-7")
    cluster.until_step(B, 10)
    finish(cluster, GROUPS, [A], 2)
    assert [(event["step"], event["in_a_row"]) for event in cluster.events(B, "nonfinite")] == [
        (5, 1),
        (6, 2),
        (7, 3),
    ]
    assert [event["start"] for event in cluster.events(B, "samples_skipped")] == [4, 5, 6]
    assert numbers(cluster, B, "trained")[:6] == [0, 1, 2, 3, 7, 8]
    assert not cluster.events(A, "skip") and not cluster.events(A, "nonfinite")


@pytest.mark.long
def test_a_save_longer_than_the_timeout_evicts_no_group(make_cluster: MakeCluster) -> None:
    cluster = started(
        make_cluster,
        GROUPS,
        2,
        step_ms=200,
        timeout_ms=12_000,
        heartbeat_ms=5_000,
        save_at=10,
        save_ms=15_000,
    )
    away = cluster.until_event(A, "away")
    back = cluster.until_event(A, "trained", after=away["time"])
    assert back["number"] == 10
    assert back["step"] > 30, "the other has trained meanwhile"
    assert not cluster.lighthouse_events("lost")
    assert "timeout_ms is 60000 here and 12000 at the Lighthouse" in str(cluster.events(A, "warning"))
    finish(cluster, GROUPS, [B], 2)


def test_a_group_that_is_busy_when_the_run_ends_does_not_repeat_the_last_steps(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = started(make_cluster, GROUPS, steps=14, save_at=10, save_until=tmp_path / "saved")
    cluster.until_event(A, "left")  # The Lighthouse releases it when the run ends.
    (tmp_path / "saved").touch()
    assert [cluster.wait(B), cluster.wait(A)] == [0, 0]
    assert (cluster.step(A), cluster.step(B)) == (10, 14)


@pytest.mark.long
def test_a_hung_sole_holder_ends_at_the_long_limit_when_another_waits_for_it(
    make_cluster: MakeCluster,
) -> None:
    cluster = started(make_cluster, [A], timeout_ms=6_000, busy_timeout_ms=6_000, hang_at=4)
    cluster.start(B)
    assert cluster.wait(A) == 75
    assert "stalled for 12000 ms after step 3" in cluster.events(A, "fatal")[0]["reason"]
    assert "weeks_trainer.py" in (cluster.folder / f"{A}.0.log").read_text(), "the log says where"


@pytest.mark.parametrize(
    "wait", ["first quorum", "no Lighthouse", "min_replica_size", "min_replicas", "hung peer"]
)
def test_a_group_leaves_on_a_signal_wherever_it_waits(make_cluster: MakeCluster, wait: str) -> None:
    if wait in ("first quorum", "no Lighthouse"):
        cluster = make_cluster(expected=2, timeout_ms=120_000)
        cluster.start(A)
        until(lambda: bool(cluster.lighthouse_events("connected")), 60, "it did not come", cluster)
        if wait == "no Lighthouse":
            cluster.kill_lighthouse()
    else:
        least = {"min_replica_size": {"min_size": 2}, "min_replicas": {"min_replicas": 2}}.get(wait, {})
        cluster = make_cluster(expected=2, timeout_ms=120_000, **least)
        cluster.start(A)
        cluster.start(B, hang_at=4)
        cluster.until_step(A, 3)
        if least:
            cluster.until_event(A, "fault", after=cluster.kill(B) - 5)
    cluster.signal(A, signal.SIGHUP if wait == "hung peer" else signal.SIGTERM)
    assert cluster.wait(A, 20) == 0
    assert cluster.events(A, "left")


@pytest.mark.long
def test_unauthenticated_traffic_on_every_port_costs_no_step_and_blocks_no_joiner(
    make_cluster: MakeCluster,
) -> None:
    cluster = started(
        make_cluster, GROUPS, 2, security=Security(TOKEN), files=1024, timeout_ms=60_000, step_ms=400
    )
    assert cluster.lighthouse is not None
    pids = [cluster.lighthouse.pid, *(process.pid for process in cluster.processes[A])]
    with attack(pids, cluster.port) as report:
        killed = cluster.kill(B)
        cluster.start(B, 2)
        cluster.until_event(B, "trained", after=killed)
    print(report)
    # Each of the two ranks serves its state by HTTP, and the Lighthouse its page.
    assert (report.ports["frames"], report.ports["http"], report.ports["grpc"]) == (2, 3, 1)
    assert len(report.wildcards) <= 1, (
        "only the script's own store, which torch binds, listens beyond loopback"
    )
    assert not report.got_through and TOKEN.encode() not in report.heard
    finish(cluster, GROUPS, [A], 2)
    assert (cluster.folder / f"{A}.0.log").read_text().count("refused") < 40
