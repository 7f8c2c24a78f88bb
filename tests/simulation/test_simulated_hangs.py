"""Whole simulated runs with hangs, pauses and orders. Times are virtual, and the timeouts are the defaults unless given."""

from __future__ import annotations

from typing import Any

import pytest
from schedules import CONSTANT, STEPS
from scripted import SHORT, Scripted
from simulator.trainer import HANG_PLACES

from torchft_plus.pb import peer_pb2 as pb


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("place", HANG_PLACES)
def test_with_a_constant_batch_a_hang_stalls_the_others_once_for_at_most_15_s(place: str, rank: int) -> None:
    run = Scripted(ranks=2, batch=CONSTANT, **STEPS)
    run.hang(1, rank, place, after_step=8)
    run.play(25_000)
    (stall_ms,), (lost,) = run.stalls_ms(0, 2_000), run.events("lighthouse lost")
    (overdue,) = run.events("overdue", 1)
    assert stall_ms <= 15_000 and lost.name == "replica_1" and lost.fields["stalled"]
    assert overdue.fields["ranks"] == lost.fields["ranks"] == [rank] and overdue.fields["limit_s"] == 10
    assert all(one.fields["ranks"] == [] for one in run.events("overdue", 0))
    applied = [one for one in run.events("commit", 0) if one.at_ms > lost.at_ms and not one.fields["skipped"]]
    assert {one.fields["micro_batches"] for one in applied} == {CONSTANT.shards}


@pytest.mark.parametrize(
    ("changes", "early"),
    [
        ({"early_eviction": "always"}, True),
        ({"early_eviction": "never", "batch": CONSTANT}, False),
        ({"batch": pb.BatchPolicy(shards=2)}, False),
        ({"batch": pb.BatchPolicy(shards=2, top_up=True, max_micro_batches=1)}, False),
        ({"batch": pb.BatchPolicy(shards=2, top_up=True, max_micro_batches=2)}, True),
    ],
    ids=["opted in", "opted out", "no top-up", "no room for a top-up", "room for a top-up"],
)
def test_the_learned_limit_evicts_only_when_the_settings_allow_it(
    changes: dict[str, Any], early: bool
) -> None:
    run = Scripted(**STEPS, **changes)
    run.hang(1, 0, "forward", after_step=8)
    run.play(20_000)
    assert len(run.events("overdue", 1)) == 1 and len(run.events("lighthouse lost")) == early


def _in_both(step: int, *seconds: float) -> tuple[tuple[str, int, int, float], ...]:
    return tuple((f"replica_{index}", step, step, one / 0.35) for index, one in enumerate(seconds))


@pytest.mark.parametrize(
    "changes",
    [
        {"slowdowns": _in_both(1, 35, 35), **STEPS},
        {"slowdowns": _in_both(1, 35), **STEPS},
        {"compute_ms": (200, 600)},
        {"compute_ms": (6_000, 18_000)},
        {"slowdowns": _in_both(10, 40, 45), **STEPS},
    ],
    ids=["long first step", "long first step in one", "varying", "long and varying", "evaluation in all"],
)
def test_a_healthy_run_has_no_eviction(changes: dict[str, Any]) -> None:
    run = Scripted(batch=CONSTANT, **changes)
    run.play(600_000, lambda: run.cluster.quorums.lineage.last_step >= 20)
    assert run.cluster.quorums.lineage.last_step == 20 and len(run.cluster.quorums.by_id) == 1
    assert not run.events("lighthouse lost") and len(run.events("overdue")) == len(run.events("resumed"))


def test_busy_suspends_the_limit() -> None:
    run = Scripted(batch=CONSTANT, **STEPS)
    for index in range(2):
        run.once(index, "commit", lambda index=index: setattr(run.trainer(index), "busy_ms", 40_000), step=8)
    run.play(50_000)
    assert run.stalls_ms(0, 40_000) and not run.events("overdue") and not run.events("lighthouse lost")


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("hangs", [False, True])
def test_a_group_that_left_to_save_is_overdue_if_it_hangs_afterwards(hangs: bool, rank: int) -> None:
    run = Scripted(ranks=2, batch=CONSTANT, **STEPS)
    for saver in range(2):
        run.once(1, "commit", lambda saver=saver: setattr(run.trainer(1, saver), "busy_ms", 20_000), step=8)
    if hangs:
        run.hang(1, rank, "loader", after_step=8)
    run.play(45_000)
    assert len(run.events("away", 1)) == 1
    overdue = [(one.fields["ranks"], one.fields["phase"]) for one in run.events("overdue", 1)]
    assert overdue == [([rank], "apply")] * hangs


@pytest.mark.parametrize("groups", [1, 2])
def test_if_all_groups_hang_every_rank_is_told_at_the_limit(groups: int) -> None:
    run, told = Scripted(groups, ranks=2, **STEPS), []

    def listen() -> None:
        for trainer in (one for index in range(groups) for one in run.group(index).trainers):
            dispatcher = trainer.runtime.control_thread._dispatcher
            dispatcher._on_overdue = lambda command: told.append((command.step, *command.ranks))

    run.at(1_000, listen)
    for index in range(groups):
        run.hang(index, 1, "loader", after_step=8)
    run.play(17_000)
    assert [one.fields["ranks"] for one in run.events("overdue")] == [[1]] * groups
    assert told == [(8, 1)] * 2 * groups and not run.events("lighthouse lost")


def test_a_hung_donor_is_evicted_after_one_timeout_although_its_joiner_starts_over() -> None:
    run = Scripted(timeouts=SHORT, ranks=2, equal_start=False, expected_replicas=None, join_timeout_ms=500)
    run.at(300, lambda: setattr(run.trainer(0, 1), "hangs_in", "loader"))
    run.play(2_500)
    (lost,) = run.events("lighthouse lost")
    assert (lost.name, lost.fields["ranks"]) == ("replica_0", [1]) and not run.events("commit")


@pytest.mark.parametrize("order_ms", [100, 900, 1_050, 1_500])
def test_a_group_that_is_drained_during_a_stall_trains_until_the_other_is_back(order_ms: int) -> None:
    run = Scripted(timeouts=SHORT, watchdog=True, compute_ms=(50, 50))
    run.hang(0, 0, "forward", after_step=5)
    run.once(
        0, "commit", lambda: run.at(order_ms, lambda: run.launcher.lighthouse.drain("replica_1")), step=5
    )
    run.play(8_000)
    assert not run.cluster.quorums.total_losses and run.events("commit", 0)[-1].at_ms > 7_000
    if run.world.hits["a group is drained"]:
        assert run.events("left", 1)[0].at_ms > run.events("in_sync", 0)[0].at_ms
    else:
        assert order_ms > 1_000, "the order is refused only after the eviction"


def test_two_drained_groups_do_not_relieve_each_other() -> None:
    run = Scripted(3, timeouts=SHORT, compute_ms=(50, 50))
    run.hang(0, 0, "forward", after_step=5)
    for name in ("replica_1", "replica_2"):
        run.once(
            0, "commit", lambda name=name: run.at(300, lambda: run.launcher.lighthouse.drain(name)), step=5
        )
    run.once(0, "lighthouse lost", lambda: setattr(run.launcher, "restarts_groups", False))
    run.once(0, "lighthouse lost", lambda: run.group(0).end("killed"))
    run.play(4_000)
    assert run.world.hits["a group is drained"] == 2 and not run.events("left")
    assert run.events("commit", 1)[-1].at_ms > 3_500 and len(run.cluster.quorums.by_id) <= 3


def test_a_healthy_drained_group_leaves_after_its_next_step() -> None:
    run = Scripted(timeouts=SHORT, compute_ms=(100, 100))
    run.launcher.restarts_groups = False
    run.once(1, "commit", lambda: run.launcher.lighthouse.drain("replica_1"), step=5)
    run.play(2_000)
    assert run.events("left", 1) and run.events("commit", 1)[-1].fields["step"] == 6


def test_a_hung_group_that_is_drained_leaves_once_it_is_evicted() -> None:
    run = Scripted(timeouts=SHORT, compute_ms=(50, 50))
    run.hang(1, 0, "forward", after_step=5)
    run.once(1, "commit", lambda: run.at(300, lambda: run.launcher.lighthouse.drain("replica_1")), step=5)
    run.play(3_000)
    assert run.events("left", 1)[0].at_ms > run.events("lighthouse lost", 1)[0].at_ms


def test_a_hang_before_the_first_sample_of_a_fast_loop_is_reported_at_the_learned_limit() -> None:
    run = Scripted(batch=CONSTANT, compute_ms=(1, 1))
    run.hang(1, 0, "loader", after_step=16)
    run.play(13_000)
    assert run.events("commit", 1)[-1].at_ms < 1_000 and len(run.events("lighthouse lost")) == 1
    assert [one.fields["limit_s"] for one in run.events("overdue", 1)] == [10]


def test_a_rank_that_hangs_while_another_waits_for_a_result_is_reported_after_that_wait() -> None:
    run = Scripted(1, ranks=2, **STEPS)
    run.hang(0, 1, "forward", after_step=8)

    def set_waiting(waits: bool) -> None:
        core = run.cluster.quorums.groups[0].core
        core._liveness.ranks.set_waiting(0, waits)
        core._voting.attempt.note_script(0, 0 if waits else None, run.world.now_ms)

    run.once(0, "commit", lambda: run.at(1_000, lambda: set_waiting(True)), step=8)
    run.once(0, "overdue", lambda: set_waiting(False))
    run.play(30_000)
    assert [one.fields["ranks"] for one in run.events("overdue")] == [[], [1]]
