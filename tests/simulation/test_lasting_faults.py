"""Faults of the data network that last, with the default timeouts (rules L17, L18 and M33)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest
from scripted import Scripted
from simulator.fabric import LinkFault, Symptom

from lighthouse.common.timeouts import DEFAULT_TIMEOUT_MS

MINUTE_MS = 60_000
STEP_MS = 7_000
FAULT_MS = 20_000


class Broken(Scripted):
    """A run with steps of 7 s, in which the oracle of liveness is on from the start."""

    def __init__(self, groups: int, **changes: Any) -> None:
        super().__init__(groups, **{"compute_ms": (STEP_MS, STEP_MS), "watchdog": True, **changes})
        self.world.calm = True

    def cut(
        self,
        culprits: Iterable[int],
        symptom: Symptom = Symptom.ERROR_AT_CULPRIT,
        peers: Iterable[int] | None = None,
        **details: Any,
    ) -> LinkFault:
        fault = LinkFault(
            hosts(culprits), symptom, None if peers is None else frozenset(hosts(peers)), **details
        )
        self.at(FAULT_MS, lambda: self.cluster.fabric.add(fault))
        return fault

    def commits(self) -> list[tuple[int, set[int]]]:
        """Return the time and the members of each step since the fault."""
        first: dict[int, tuple[int, set[int]]] = {}
        for one in self.events("commit"):
            members = self.cluster.quorums.by_id[one.fields["quorum_id"]].members
            first.setdefault(one.fields["step"], (one.at_ms, {index_of(member.name) for member in members}))
        return [commit for commit in first.values() if commit[0] > FAULT_MS]

    def play_steps(self, count: int, limit_ms: int = 6 * MINUTE_MS) -> None:
        """Run until ``count`` steps are committed after the fault."""
        lineage = self.cluster.quorums.lineage
        self.play(limit_ms, lambda: lineage.last_step >= FAULT_MS // STEP_MS + count)
        assert len(self.commits()) == count

    def suspects(self, **fields: Any) -> set[int]:
        events = self.events("lighthouse suspect")
        return {index_of(one.name) for one in events if fields.items() <= one.fields.items()}

    def restarted(self) -> list[int]:
        return [index_of(one.process.replica_id) for one in self.launcher.all[self.world.settings.groups :]]


def hosts(indices: Iterable[int]) -> set[str]:
    return {f"host_replica_{index}" for index in indices}


def index_of(name: str) -> int:
    return int(name.rpartition("_")[2])


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize(
    ("symptom", "culprit", "limit_ms"),
    [
        (Symptom.ERROR_AT_CULPRIT, 7, MINUTE_MS),
        (Symptom.ERROR_AT_NEIGHBOR, 0, MINUTE_MS),
        (Symptom.ERROR_EVERYWHERE, 9, MINUTE_MS),
        (Symptom.FAILED_BUILD, 15, MINUTE_MS),
        (Symptom.HANGING_BUILD, 1, 3 * DEFAULT_TIMEOUT_MS),
        (Symptom.SILENCE, 4, 3 * DEFAULT_TIMEOUT_MS),
    ],
)
def test_sixteen_groups_continue_without_the_one_whose_nic_is_dead(
    symptom: Symptom, culprit: int, limit_ms: int
) -> None:
    run = Broken(16, min_replica_size=12, only_dead_nics=True)
    run.cut([culprit], symptom, delay_ms=30_000)
    run.play_steps(1)
    [(at_ms, members)] = run.commits()
    assert at_ms - FAULT_MS <= limit_ms
    assert members == set(range(16)) - {culprit}
    assert run.suspects() == run.suspects(proven=True, alone=True, others_hold_state=True) == {culprit}


def test_a_nic_that_hangs_every_build_from_the_start_is_found_after_the_first() -> None:
    run = Broken(4, only_dead_nics=True)
    run.cluster.fabric.add(LinkFault(hosts([1]), Symptom.HANGING_BUILD))
    run.play(MINUTE_MS, lambda: run.events("commit"))
    assert run.events("commit")
    assert run.suspects() == run.suspects(proven=True) == {1}


def test_builds_that_are_slow_from_the_start_cost_one_round_of_tests_and_no_group() -> None:
    run = Broken(4, build_ms=(100_000, 100_000))
    run.play(6 * MINUTE_MS, lambda: run.events("commit"))
    assert run.events("commit")[0].fields["contributors"] == 4
    assert not run.suspects()


def test_links_are_tested_after_a_standby_has_taken_over() -> None:
    run = Broken(4, standbys=True)
    run.at(2_000, lambda: run.launcher.groups["replica_1"].end("killed"))
    run.cut([2])
    run.play_steps(1)
    assert run.world.hits["a standby takes over"] == 1
    assert run.commits()[0][1] == {0, 1, 3}
    assert run.suspects() == run.suspects(proven=True) == {2}


def test_the_evidence_names_the_rank_whose_nic_is_dead() -> None:
    run = Broken(4, ranks=2, only_dead_nics=True)
    run.cut([2], rank=1)
    run.play_steps(1)
    assert run.suspects() == run.suspects(ranks=[1], hosts=["host_replica_2"]) == {2}


@pytest.mark.parametrize("culprits", [{0, 1}, {2, 7}])
def test_two_culprits_are_both_found(culprits: set[int]) -> None:
    run = Broken(8, only_dead_nics=True)
    run.cut(culprits, Symptom.ERROR_AT_NEIGHBOR)
    run.play_steps(1)
    assert run.commits()[0][1] == set(range(8)) - culprits
    assert run.suspects() == run.suspects(proven=True, alone=False) == culprits


def test_the_odd_group_is_tested_although_all_pairs_fail_at_first() -> None:
    run = Broken(5)
    run.cut(range(4), Symptom.ERROR_EVERYWHERE)
    run.play_steps(1)
    partners = [one.fields["partners"] for one in run.events("lighthouse suspect")]
    assert len(partners) >= 4
    assert all(partners)


def test_the_retests_of_a_suspect_do_not_stall_the_others() -> None:
    run = Broken(4, only_dead_nics=True)
    run.cut([1], Symptom.SILENCE)
    run.play_steps(25)
    assert len(run.events("lighthouse suspect", 1)) >= 4
    assert run.restarted() == [1]
    assert len(run.stalls_ms(0, STEP_MS + 500)) == 1
    assert len({one.fields["quorum_id"] for one in run.events("commit", 0)}) == 2


@pytest.mark.parametrize(("cure", "restarts"), [("time", 0), ("restart", 1), ("move", 2)])
def test_a_suspect_returns_after_its_repair(cure: str, restarts: int) -> None:
    run = Broken(4, only_dead_nics=True, spare_hosts=1)
    fault = run.cut([1])
    if cure == "time":
        run.once(1, "lighthouse suspect", lambda: run.cluster.fabric.remove(fault))
    elif cure == "restart":
        run.at(FAULT_MS - 1, lambda: setattr(fault, "lives", frozenset(run.group(1).lives)))
    run.play_steps(12)
    assert run.commits()[0][1] == {0, 2, 3}
    assert run.commits()[-1][1] == {0, 1, 2, 3}
    assert run.restarted() == [1] * restarts
    assert len(run.events("lighthouse cleared", 1)) == 1


def test_a_broken_link_between_two_groups_costs_one_of_them_and_proves_nothing() -> None:
    run = Broken(6, spare_hosts=1)
    run.cut([1], peers=[4])
    run.play_steps(12)
    everybody = set(range(6))
    assert all(members in (everybody - {1}, everybody - {4}) for _, members in run.commits())
    assert not run.suspects(proven=True)
    assert not run.world.hits["a suspect is moved"]


@pytest.mark.parametrize("smaller", [{0, 1, 2}, {1, 3, 5}, {0, 4, 7}])
def test_a_partition_keeps_the_larger_half(smaller: set[int]) -> None:
    larger = set(range(8)) - smaller
    run = Broken(8)
    run.cut(smaller, Symptom.ERROR_EVERYWHERE, peers=larger)
    run.play_steps(5)
    assert all(members == larger for _, members in run.commits())
    assert not run.suspects(proven=True)
    assert not run.restarted()


@pytest.mark.parametrize("least", [1, 4])
def test_an_outage_of_the_whole_fabric_that_passes_restarts_nobody(least: int) -> None:
    run = Broken(4, min_replica_size=least)
    fault = run.cut(range(4), Symptom.ERROR_EVERYWHERE, delay_ms=10_000)
    run.at(FAULT_MS + MINUTE_MS, lambda: run.cluster.fabric.remove(fault))
    run.play_steps(20 if least == 1 else 3)
    assert run.commits()[-1][1] == {0, 1, 2, 3}
    assert not run.restarted()
    assert not run.suspects(proven=True)


def test_an_outage_that_lasts_ends_the_run_with_a_save() -> None:
    limit_ms = 4 * MINUTE_MS
    run = Broken(3, min_replica_size=2, busy_timeout_ms=limit_ms)
    run.launcher.restarts_groups = False
    run.cut(range(3), Symptom.ERROR_EVERYWHERE)
    run.play(2 * limit_ms, lambda: run.launcher.all and not any(g.view.alive for g in run.launcher.all))
    assert 0 <= run.world.now_ms - FAULT_MS - limit_ms <= 2 * DEFAULT_TIMEOUT_MS
    assert not run.commits()
    assert run.cluster.checkpoints["shared"][0].step == run.cluster.quorums.lineage.last_step == 2
    assert [group.view.gave_up for group in run.launcher.all] == [True] * 3


def test_builds_that_have_become_slow_make_no_suspect() -> None:
    run = Broken(3, min_replica_size=3)

    def slow_down() -> None:
        run.world.settings = run.world.settings.but(build_ms=(20_000, 20_000))
        run.trainer(0).runtime.communicators.current().abort("its connection was cut")

    run.at(FAULT_MS, slow_down)
    run.play_steps(1)
    assert not run.suspects()


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_kill_triggers_no_link_test(ranks: int) -> None:
    run = Broken(4, ranks=ranks)
    run.at(FAULT_MS, lambda: run.group(2).exit(run.group(2).lives[-1], "killed", -9))
    run.play_steps(5)
    assert run.commits()[-1][1] == {0, 1, 2, 3}
    assert not run.world.hits["a link test"]
