"""Defects of the shell that the simulator found, each as a scenario that depends on no seed (docs/contributing.md)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from simulator.doubles.donors import Directory
from simulator.doubles.replica import CatchUp
from simulator.simulation import Simulation
from simulator.threads import sleep
from simulator.world import Settings

from lighthouse.common.messages import Process
from lighthouse.common.timeouts import Timeouts


def quiet(groups: int, seed: int = 0, **changes: Any) -> Simulation:
    usual = {
        "groups": groups,
        "expected_replicas": groups or None,
        "faults": 0,
        "slow_message_chance": 0,
        "chaos_ms": 3_000,
    }
    return Simulation(Settings(seed).but(timeouts=Timeouts(1_000, 4_000, 1_000), **usual).but(**changes))


@pytest.mark.parametrize("delay_ms", range(60, 120, 10))
def test_a_hello_that_arrives_after_the_mesh_was_abandoned_ends_no_group(delay_ms: int) -> None:
    run, link = quiet(2, chaos_ms=1_000, delay_ms=(20, 20)), [("host_replica_0", "host_replica_1")]
    run.cluster.network.slow_down(link, (delay_ms, delay_ms))
    assert run.run().incarnations == 2


@pytest.mark.parametrize("late_ms", range(1_200, 1_600, 100))
def test_a_manifest_that_comes_long_after_a_sync_loses_no_step(
    late_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    original, delays_ms = Directory._acquire, [late_ms]

    def acquire(self: Directory, reader: Any, donor: str, head: Any, cancel: Any) -> Any:
        cancel.wait(delays_ms.pop() / 1000 if delays_ms else 0)
        return original(self, reader, donor, head, cancel)

    monkeypatch.setattr(Directory, "_acquire", acquire)
    assert quiet(2, window=4, equal_start=False, compute_ms=(50, 50)).run().incarnations == 2


def test_an_exit_report_is_refused_with_an_error_while_the_store_fails() -> None:
    run = quiet(0)
    run.launcher.disk.lost = True
    with run.running():
        run.launcher.report_exit(Process("a", "1"))
        run.world.scheduler.run(500)
    assert run.world.hits["the store fails"]


@pytest.mark.parametrize("pause_ms", [0, 700])
def test_a_superseded_lighthouse_ends_within_the_margin_of_a_short_outage_limit(pause_ms: int) -> None:
    run = quiet(2, timeouts=Timeouts(1_000, 3_600_000 if pause_ms else 20_000, 1_000))
    old, disk, scheduler = run.launcher.lighthouse.life, run.launcher.disk, run.world.scheduler
    with run.running():
        scheduler.run(1_200)
        record = disk.load("job")
        assert disk.store("job", record.epoch, replace(record, epoch=record.epoch + 1))
        old.pause()
        scheduler.after(pause_ms, old.wake)
        scheduler.run(1_200 + pause_ms + 200)
        assert not old.alive


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("reports_exits", [True, False])
def test_a_standby_joins_the_quorum_that_drops_its_predecessor(ranks: int, reports_exits: bool) -> None:
    run = quiet(3, ranks=ranks, standbys=True, reports_exits=reports_exits)
    run.world.scheduler.after(2_000, lambda: run.launcher.groups["replica_1"].end("killed"))
    report = run.run()
    assert (report.quorums, report.lost_gradients, run.world.hits["a standby takes over"]) == (2, 0, 1)


@pytest.mark.slow
def test_a_rank_stuck_in_a_replay_exits_after_its_leader_shut_down_on_an_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise the group never ends and is never restarted. With an odd seed, scripts shut down in a ``finally``."""
    settings = Settings(1).but(groups=2, ranks=2, faults=0, equal_start=False, transfer_ms=(400, 400))
    run = Simulation(settings.but(expected_replicas=2, compute_ms=(20, 20)))
    stuck = []

    def hang_once(catch_up: CatchUp) -> None:
        life = catch_up._life
        if not stuck and life.name.endswith(".1"):
            stuck.append(life)
            (group,) = [one for one in run.cluster.quorums.groups if life.name.startswith(str(one.process))]
            group.declared_dead = True
            run.world.scheduler.after(50, run.launcher.report_exit, group.process)
            sleep(life, 10**9)

    monkeypatch.setattr(CatchUp, "_maybe_fail", hang_once)
    assert run.run().incarnations == 3
    assert not stuck[0].alive


@pytest.mark.variants(ci=6, long=6)
@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 10, 17])
@pytest.mark.parametrize(
    ("groups", "victims"), [(3, {0}), (3, {1}), (3, {2}), (5, {0, 1}), (5, {1, 3}), (5, {3, 4})], ids=str
)
def test_only_groups_that_are_cut_off_from_their_peers_are_evicted(
    groups: int, victims: set[int], seed: int
) -> None:
    """All still reach the Lighthouse. The first leader that times out ends the quorum for the others."""
    run = quiet(groups, seed, delay_ms=(0, 3), clock_drift=0.02)
    links = [(one, other) for one in range(groups) for other in range(groups) if one != other]
    cut = [(f"host_replica_{one}", f"host_replica_{other}") for one, other in links if victims & {one, other}]
    healthy = {f"replica_{index}" for index in range(groups) if index not in victims}
    quorums = run.cluster.quorums.by_id

    def members(quorum: Any) -> set[str]:
        return {member.process.replica_id for member in quorum.members}

    with run.running():
        run.world.scheduler.run(1_000)
        run.cluster.network.cut_off(cut)
        assert run.world.scheduler.run(60_000, lambda: members(quorums[max(quorums)]) <= healthy)
    assert all(members(quorum) >= healthy for quorum in quorums.values())
