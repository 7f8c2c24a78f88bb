"""Pauses and slow builds under the default limits, in virtual time. The oracles check promise P14 throughout."""

import itertools

import pytest
from schedules import CONSTANT, STEPS
from scripted import SHORT, Scripted
from simulator.pauses import Cause, Scope, pause

from torchft_plus.pb import peer_pb2 as pb

MOMENTS = ("start", "step", "save", "recovery")
LENGTHS_S = (8, 45, 150)
WAIT = {"batch": pb.BatchPolicy(shards=2, wait=True), "min_replica_size": 2}
MODES = {"script": {"operations": 2}, "diloco": {"window": 4}, "wait": WAIT}


def paused_run(seconds, cause, scope, moment, rank=1, group=0, **changes):
    """Play two groups of two ranks until they train together after the pause. Group 0 is the donor of the recovery."""
    usual = {"ranks": 2, "watchdog": True, "only_pauses": True, "compute_ms": (1_500, 1_500)}
    run = Scripted(equal_start=moment != "recovery", transfer_ms=(4_000, 4_000), **usual | changes)
    run.world.calm = True  # Otherwise some gradients are not finite.
    ends_ms = []

    def strike():
        pause(run.launcher, run.group(group).lives[rank], cause, scope, 1000 * seconds)
        ends_ms.append(run.world.now_ms + 1000 * seconds)

    def trains_together():
        commits = run.events("commit", 1)[-3:]
        return (
            ends_ms
            and sum(one.at_ms > ends_ms[0] and one.fields["contributors"] == 2 for one in commits) == 3
        )

    if moment == "start":
        for index in range(2):
            run.launcher.start(f"replica_{index}")
        start, run.launcher.start = run.launcher.start, lambda name: None
        run.at(101, lambda: setattr(run.launcher, "start", start))
        strike()
    elif moment == "step":
        run.once(0, "commit", lambda: run.at(700, strike), step=5)
    elif moment == "save":
        run.once(0, "commit", lambda: setattr(run.trainer(group, rank), "busy_ms", 1_000), step=5)
        run.once(group, "busy", strike)
    else:
        run.once(1, "catching_up", lambda: run.at(500, strike))
    with run.running():
        for until_ms in range(5_000, 1000 * seconds + 120_000, 5_000):
            run.world.scheduler.run(until_ms)
            if trains_together():
                return run
    pytest.fail("the groups do not train together after the pause")


def with_lengths(*choices):
    """Return each combination of the choices with one length of a pause. Each value meets every length."""
    return [
        (*(value for _, value in row), LENGTHS_S[sum(index for index, _ in row) % len(LENGTHS_S)])
        for row in itertools.product(*map(enumerate, choices))
    ]


@pytest.mark.parametrize(
    ("cause", "scope", "moment", "seconds"),
    [
        pytest.param(*row, marks=[pytest.mark.slow] * (row[-1] > 8))
        for row in with_lengths(Cause, Scope, MOMENTS)
    ],
)
def test_a_pause_loses_no_step_and_no_batch(cause, scope, moment, seconds):
    run = paused_run(seconds, cause, scope, moment, batch=CONSTANT)
    applied = [one.fields for one in run.events("commit") if not one.fields["skipped"]]
    assert {one["micro_batches"] for one in applied} == {CONSTANT.shards}
    may_be_replaced = seconds > 60 and (
        scope is Scope.ONE_RANK or (cause is Cause.STORAGE and moment == "recovery")
    )
    assert len(run.launcher.all) <= 2 + may_be_replaced


@pytest.mark.variants(long=4)
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("mode", "moment", "seconds"), with_lengths(MODES, MOMENTS))
def test_without_a_launcher_no_pause_ends_a_process(mode, moment, seconds):
    for (cause, scope), place in zip(itertools.product(Cause, Scope), itertools.cycle((0, 1))):
        run = paused_run(
            seconds, cause, scope, moment, rank=place, group=place, watchdog=False, **MODES[mode]
        )
        assert len(run.launcher.all) == 2


@pytest.mark.parametrize(
    ("cause", "scope", "rank", "seconds"),
    [
        (Cause.GIL, Scope.EACH_GROUP, 0, 8),
        (Cause.GIL, Scope.EVERYTHING, 1, 150),
        (Cause.SIGSTOP, Scope.EACH_GROUP, 1, 150),
        (Cause.SIGSTOP, Scope.EVERYTHING, 0, 8),
    ],
)
def test_groups_that_pause_together_continue_together(cause, scope, rank, seconds):
    run = paused_run(seconds, cause, scope, "step", rank, **STEPS)
    assert {one.fields["contributors"] for one in run.events("commit")} == {2}
    assert not run.events("catching_up")


def test_a_leader_that_wakes_within_its_computation_is_awaited():
    """The Lighthouse has forgotten it, and must not take it for a hung group (F71)."""
    run = Scripted(ranks=2, slowdowns=(("replica_1", 5, 5, 45.0),), **STEPS)
    run.world.calm = True

    def strike():
        for life in (run.group(0).lives[1], run.group(1).lives[0]):
            life.pause()
            run.at(8_500, life.wake)

    run.once(0, "commit", lambda: run.at(200, strike), step=4)
    run.play(22_000)
    assert ["replica_0"] in [one.fields["members"] for one in run.events("quorum")]
    assert {one.fields["contributors"] for one in run.events("commit") if one.at_ms > 9_000} == {2}


@pytest.mark.parametrize("rank", [0, 1])
def test_a_rank_that_never_wakes_stalls_the_others_briefly_and_is_replaced(rank):
    run = Scripted(ranks=2, watchdog=True, only_pauses=True, **STEPS)
    run.once(1, "commit", lambda: run.group(1).lives[rank].pause(), step=5)
    run.play(80_000)
    (stall_ms,) = run.stalls_ms(0, 2_000)
    assert stall_ms <= 8_000
    assert [one.fields["ranks"] for one in run.events("overdue", 1)] == [[1]] * rank
    assert len(run.launcher.all) == 3
    assert run.events("commit", 0)[-1].fields["contributors"] == 2


@pytest.mark.parametrize("watchdog", [False, True])
@pytest.mark.parametrize("rank", [0, 1])
def test_the_last_holder_ends_only_at_the_long_limit(rank, watchdog):
    run = Scripted(1, ranks=2, timeouts=SHORT, busy_timeout_ms=5_000, watchdog=watchdog)

    def freeze():
        run.group(0).view.hung = True
        run.group(0).lives[rank].pause()

    run.at(1_000, freeze)
    run.play(20_000, lambda: run.launcher.all and run.launcher.all[0].view.ended)
    assert 10_900 <= run.world.now_ms <= 12_500
    assert ("watchdog" in run.launcher.all[0].view.ended) == watchdog


@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, 1])
def test_a_rank_may_start_many_minutes_after_the_others(rank):
    run = paused_run(400, Cause.STORAGE, Scope.ONE_RANK, "start", rank, **WAIT)
    assert len(run.launcher.all) == 2


@pytest.mark.parametrize(
    ("build_s", "limits_s", "operations"),
    [(20, [15], 0), (55, [15, 30], 2), pytest.param(200, [15, 30, 60, 120], 0, marks=pytest.mark.slow)],
)
def test_the_limit_grows_until_a_slow_build_fits(build_s, limits_s, operations):
    run = Scripted(3, min_replicas=3, build_ms=(1000 * build_s,) * 2, operations=operations, only_pauses=True)
    run.play(600_000, lambda: run.cluster.quorums.lineage.last_step)
    assert run.cluster.quorums.lineage.last_step
    reasons = {one.fields["quorum_id"]: one.fields["reason"] for one in reversed(run.events("fault"))}
    for quorum_id, limit_s in zip(sorted(reasons), limits_s, strict=True):
        assert f"within {1000 * limit_s} ms (build_timeout_ms)" in reasons[quorum_id]


@pytest.mark.parametrize("store_pauses_ms", range(5_000, 7_000, 250))
def test_heartbeats_that_arrive_while_the_store_pauses_count_before_its_next_decision(store_pauses_ms):
    run = Scripted(**STEPS)
    run.at(2_000, lambda: run.group(1).lives[0].pause())
    run.at(store_pauses_ms, lambda: setattr(run.launcher.lighthouse.life, "storage_back_ms", 12_000))
    run.at(8_000, lambda: run.group(1).lives[0].wake())
    run.play(14_000)
    assert not [one for one in run.events("lighthouse lost") if one.at_ms > 8_000]
