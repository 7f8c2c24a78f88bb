"""Building a join's communicators while the other groups train (rules L10, M24)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from scripted import Scripted
from simulator.faults import PROFILES
from simulator.group import Group
from simulator.seeds import settings_of
from simulator.simulation import Simulation
from support.seeding import FIRST_SEED

from lighthouse.common.messages import Quorum
from torchft_plus.core.manager.control.preparation import Preparation
from torchft_plus.core.manager.protocol.topology import TreeShape

pytestmark = pytest.mark.timeout(900)

BUILD_MS = 2_000
JOIN_MS = 4_000
USED = "a communicator that was built ahead is used"


def _joined_run(**changes: Any) -> Scripted:
    """Return a run of two groups that a third one asks to join at ``JOIN_MS``."""
    pace = {"build_ms": (BUILD_MS, BUILD_MS), "compute_ms": (200, 200), "transfer_ms": (5, 20)}
    run = Scripted(2, **pace | {"build_ahead": True} | changes)
    run.launcher.restarts_groups = False
    run.at(JOIN_MS, lambda: run.launcher.start("replica_2"))
    return run


def _stalls_until_in_sync(run: Scripted, joiner: int = 2) -> int:
    """Return how often the first group waits for a build. Its longest wait must be that of one build."""
    run.play(60_000, lambda: run.events("in_sync", joiner))
    assert run.events("in_sync", joiner) and not run.stalls_ms(0, BUILD_MS * 3 // 2)
    return len(run.stalls_ms(0, BUILD_MS // 2))


@pytest.mark.parametrize("changes", [{}, {"ranks": 2}, {"tree": TreeShape(2, 1)}], ids=str)
def test_a_join_does_not_stall_the_other_groups(changes: dict[str, Any]) -> None:
    run = _joined_run(**changes)
    assert _stalls_until_in_sync(run) == 0 and not run.events("fault")
    assert run.world.hits[USED] == 3 * run.world.settings.ranks


def test_one_group_without_the_setting_makes_all_wait_for_the_build(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = Group._settings
    monkeypatch.setattr(
        Group,
        "_settings",
        lambda self, rank: replace(settings(self, rank), build_ahead=self.process.replica_id != "replica_1"),
    )
    run = _joined_run()
    assert _stalls_until_in_sync(run) == 1 and not run.world.hits[USED]


def test_a_second_newcomer_is_included() -> None:
    run = _joined_run()
    run.at(JOIN_MS + BUILD_MS // 2, lambda: run.launcher.start("replica_3"))
    assert _stalls_until_in_sync(run, 3) == 0 and len(run.events("quorum", 0)) == 2


def test_a_newcomer_that_dies_during_the_build_costs_nothing() -> None:
    run = _joined_run()
    run.at(JOIN_MS + BUILD_MS // 2, lambda: run.group(2).end("killed"))
    run.at(JOIN_MS + 2 * BUILD_MS, lambda: run.launcher.start("replica_2"))
    assert _stalls_until_in_sync(run) == 0 and len(run.events("quorum", 0)) == 2


def test_a_member_that_dies_during_the_build_is_replaced_at_once() -> None:
    run = _joined_run()
    run.at(JOIN_MS + BUILD_MS // 2, lambda: run.group(1).end("killed"))
    assert _stalls_until_in_sync(run) == 1 and not run.world.hits[USED]


def test_a_restart_of_the_lighthouse_repeats_the_preparation() -> None:
    run = _joined_run()
    run.at(JOIN_MS + BUILD_MS // 2, lambda: run.launcher.lighthouse.die("killed"))
    assert _stalls_until_in_sync(run) == 0


def test_a_missing_answer_delays_the_join_only_until_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Preparation, "rank_built", lambda *_: None)
    run = _joined_run(compute_ms=(600, 600))
    assert _stalls_until_in_sync(run) == 1
    assert run.events("quorum", 2)[0].at_ms < JOIN_MS + 2 * run.world.settings.timeouts.configure_ms + 2_000


def test_no_group_uses_communicators_that_one_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    id_for = Preparation.id_for

    def lacking_in_the_joiner(self: Preparation, quorum: Quorum) -> int:
        return id_for(self, quorum) if self.mesh.rank < 2 else 0

    monkeypatch.setattr(Preparation, "id_for", lacking_in_the_joiner)
    run = _joined_run()
    assert _stalls_until_in_sync(run) == 1 and not run.events("fault") and not run.world.hits[USED]


@pytest.mark.variants(long=10)
@pytest.mark.parametrize(
    "profile",
    [
        one if one in ("all", "network", "standbys") else pytest.param(one, marks=pytest.mark.long)
        for one in sorted(PROFILES.keys() - {"torchft"})
    ],
)
def test_schedules_of_failures(profile: str) -> None:
    seed = FIRST_SEED + 20 * sorted(PROFILES).index(profile)
    Simulation(settings_of(seed, profile, build_ahead=True, build_ms=(0, 100))).run()
