"""Slow data is waited for and a stalled peer is not (rule M18). The links within a group follow the Lighthouse's timeouts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from simulator.doubles.collective import Seat
from simulator.doubles.donors import Directory
from simulator.group import Group
from simulator.simulation import Simulation
from simulator.world import Settings

from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.protocol.topology import DEFAULT_SHAPE, TreeShape

CHAIN = TreeShape(2, 1)


def quiet(groups: int, **changes: Any) -> Simulation:
    usual = {"groups": groups, "expected_replicas": groups, "faults": 0, "slow_message_chance": 0}
    return Simulation(
        Settings(1).but(timeouts=Timeouts(1_000, 60_000, 400), **usual).but(**changes), trace=True
    )


def when(run: Simulation, text: str) -> list[int]:
    return [int(line.split()[0]) for line in run.world.trace_lines() if text in line]


@pytest.mark.parametrize(
    ("tree", "shape"), [(CHAIN, {}), (DEFAULT_SHAPE, {"window": 4}), (DEFAULT_SHAPE, {"operations": 2})]
)
def test_slow_reductions_commit_in_one_quorum(tree: TreeShape, shape: dict[str, int]) -> None:
    run = quiet(4, ranks=2, tree=tree, slow_reduction_chance=0.5, compute_ms=(5, 20), **shape)
    assert run.run().quorums == 1 and run.world.hits["a reduction is slow"] > 5


def test_a_stalled_reduction_is_aborted_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Seat, "progress", lambda self: min(self.life.now_ms, 600))
    monkeypatch.setattr(
        "simulator.doubles.collective.Collective._slowness_ms",
        lambda self, seat, index: 0 if self._world.now_ms > 1_000 else 10**6,
    )
    run = quiet(2, chaos_ms=2_000)
    run.run()
    assert 1_500 <= when(run, "timed out in step 1")[0] <= 1_700


@pytest.mark.parametrize(("tree", "ranks", "steps"), [(DEFAULT_SHAPE, 2, 0), (CHAIN, 1, 1), (CHAIN, 2, 3)])
def test_with_a_full_record_all_wait_for_a_download_of_five_timeouts(
    tree: TreeShape, ranks: int, steps: int
) -> None:
    run = quiet(
        3, ranks=ranks, tree=tree, equal_start=False, transfer_ms=(5_000, 5_000), max_recorded_steps=steps
    )
    report = run.run()
    assert (report.quorums, report.incarnations, report.lost_gradients) == (1, 3, 0)
    overflows = run.world.hits["a record overflows"]
    assert overflows == 0 if steps else 2 <= overflows <= 2 * ranks


def test_a_joiner_whose_download_stalls_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    download = Directory._download

    def stalls_at_first(
        self: Directory, reader: Any, donor: str, total_ms: int, cancel: Any, report: Any
    ) -> bool:
        return download(
            self, reader, donor, total_ms, cancel, report if self._world.calm else lambda *_: None
        )

    monkeypatch.setattr(Directory, "_download", stalls_at_first)
    run = quiet(2, equal_start=False, transfer_ms=(8_000, 8_000), max_recorded_steps=0)
    run.run()
    first_ms = when(run, "timed out in step")[0]
    assert first_ms < 2_000 and any(first_ms < ms < 4_500 for ms in when(run, "commit: "))


@pytest.mark.parametrize(
    ("own_ms", "lighthouse_ms", "is_evicted"), [(3_000, 60_000, False), (30_000, 3_000, True)]
)
def test_a_frozen_rank_is_judged_by_the_lighthouses_timeout(
    own_ms: int, lighthouse_ms: int, is_evicted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = Group._settings
    monkeypatch.setattr(Group, "_settings", lambda *args: replace(settings(*args), timeouts=Timeouts(own_ms)))
    run = quiet(2, ranks=2, timeouts=Timeouts(lighthouse_ms), chaos_ms=6_000)

    def freeze() -> None:
        rank = run.launcher.groups["replica_1"].lives[1]
        rank.pause()
        run.world.scheduler.after(1_000, rank.wake)

    run.world.scheduler.after(4_000, freeze)
    report = run.run()
    assert report.incarnations == 2
    assert (report.quorums > 1) == is_evicted
