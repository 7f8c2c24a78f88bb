"""The restart policy above a single restart: standbys, and the budgets of group, host and run."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.policy_driver import (
    IDS,
    LIMITS,
    STOP,
    A,
    B,
    C,
    Policy,
    exited,
    given_up,
    gone,
    start,
    terminated,
)

from torchft_plus.core.launch.policy.budgets import Budget, Host, HostState, SpareHosts, doubled
from torchft_plus.core.launch.policy.interface import (
    Emit,
    End,
    Kill,
    KillStandby,
    PolicyEffect,
    Progressed,
    Promote,
    Say,
    StandbyExited,
    Start,
    StartStandby,
)

WINDOW_MS = 60_000


def with_standbys(ids: tuple[str, ...] = IDS, **options: object) -> Policy:
    policy = Policy(ids, standbys=1, **options)
    assert policy.at(0, *map(Progressed, ids[:-1])) == [], "not while a group is still starting"
    assert policy.at(0, *map(Progressed, ids[::-1] * 2)) == [
        StartStandby(one, (f"host_{one}",)) for one in ids[::-1]
    ]
    return policy


def fail(policy: Policy, who: str, now_ms: int, status: int = -9) -> list[PolicyEffect]:
    """Let a group train and die, and restart it if that is due immediately."""
    policy.at(now_ms, Progressed(who))
    return policy.die(who, now_ms, status)[1:] + policy.tick(now_ms)


def moves(who: str, why: str, left: str, how_long: str, host: str) -> list[PolicyEffect]:
    return [
        Emit("moved", {"replica_id": who, "left": left, "host": host, "reason": why, "excluded": True}),
        Say(f"{who} {why}: {left} is excluded {how_long}, and the group moves to {host}."),
    ]


def test_a_standby_takes_over_at_the_first_exit_and_is_replaced_when_all_train_again() -> None:
    policy = with_standbys()
    assert policy.at(5, exited(B)) == [Kill(B), Promote(B)]
    assert policy.at(6, Progressed(A)) == [] and not policy.is_calm() and policy.deadline_ms() is None
    assert policy.at(7, Progressed(B)) == [StartStandby(B, ("host_b",))]


def test_a_standby_that_needs_the_memory_of_its_predecessor_waits_until_that_is_gone() -> None:
    policy = with_standbys(limits=replace(LIMITS, standby_needs_memory=True))
    assert policy.at(5, exited(B)) == [Kill(B)]
    assert policy.at(900, gone(B)) + policy.tick(900) == [Promote(B)]


def test_a_group_that_was_made_to_leave_is_followed_by_its_standby() -> None:
    policy = with_standbys()
    assert policy.die(B, 5, status=0) + policy.tick(5) == [Promote(B)]


def test_without_a_group_that_holds_the_state_a_new_process_loads_the_checkpoint() -> None:
    policy = with_standbys((A, B))
    assert policy.at(5, exited(A), exited(B), gone(B)) == [Kill(A), Promote(A), Kill(B)]
    assert policy.tick(5) == [start(B)]


@pytest.mark.parametrize("options", [{"max_restarts": 0}, {"max_failed_audits": 1}])
def test_the_standby_of_a_group_that_is_given_up_is_killed(options: dict[str, int]) -> None:
    policy = with_standbys(**options)
    assert policy.die(B, 5, 79)[:2] == [Kill(B), KillStandby(B)]
    assert policy.is_calm()


def test_no_standby_takes_over_or_is_started_while_the_run_ends() -> None:
    policy = with_standbys()
    policy.at(1, StandbyExited(C))
    assert policy.finish(A, 2) == [KillStandby(A)] and not policy.is_calm()
    assert policy.die(B, 3) + policy.at(4, Progressed(C)) == [Kill(B), KillStandby(B)]


def test_standbys_that_keep_ending_are_given_up_and_their_group_is_not() -> None:
    policy = with_standbys(max_restarts=1)
    assert policy.at(1, StandbyExited(A), Progressed(A), exited(A)) == [
        StartStandby(A, ("host_a",)),
        Kill(A),
        Promote(A),
    ]
    assert policy.at(2, Progressed(A), StandbyExited(A), Progressed(A)) == [StartStandby(A, ("host_a",))] * 2
    assert policy.at(3, StandbyExited(A), Progressed(A)) == [
        Say("a gets no further standby: 2 have failed in a row.")
    ]
    assert fail(policy, A, 4) == [start(A)]


def test_a_group_that_fails_often_gets_growing_delays_although_it_trains_between() -> None:
    policy = with_standbys(max_group_failures=1, failure_window_s=60)
    assert policy.at(0, exited(A)) == [Kill(A), Promote(A)]
    for count, now_ms, delay_ms in ((2, 1_000, 100), (3, WINDOW_MS - 1, 200), (3, WINDOW_MS + 999, 200)):
        assert fail(policy, A, now_ms) == [
            Say(f"a failed {count} times within 60 s: its restart is delayed by {delay_ms} ms.")
        ]
        assert policy.next_at(now_ms + delay_ms) == [Promote(A)]
    assert policy.at(2 * WINDOW_MS + 999, Progressed(A), exited(A))[1:] == [Kill(A), Promote(A)]


def test_a_host_that_fails_often_is_excluded_for_longer_each_time() -> None:
    policy, why = (
        Policy(spares=("spare",), max_host_failures=1, failure_window_s=60),
        "failed 2 times within 60 s",
    )
    assert fail(policy, A, 0) == [start(A)]
    assert fail(policy, A, 10) == [*moves(A, why, "host_a", "for 60 s", "spare"), Start(A, ("spare",))]
    assert fail(policy, A, 60_000) + fail(policy, A, 60_009) == [Start(A, ("spare",))] * 2, (
        "no spare is free yet"
    )
    assert fail(policy, A, 60_010)[-1] == start(A)
    assert fail(policy, A, 130_000) == [start(A)]
    assert fail(policy, A, 130_001) == [*moves(A, why, "host_a", "for 120 s", "spare"), Start(A, ("spare",))]


def test_a_fresh_spare_comes_before_a_host_that_is_back_and_the_standby_does_not_move() -> None:
    policy = with_standbys(spares=("x", "y"), max_host_failures=1, failure_window_s=60)
    for now_ms, host in ((0, "x"), (10 * WINDOW_MS, "y")):
        policy.at(now_ms, Progressed(A), exited(A))
        effects = fail(policy, A, now_ms + 1)
        assert (effects[0], effects[-1]) == (KillStandby(A), Start(A, (host,)))


def test_a_group_without_progress_tries_one_other_host() -> None:
    policy, why = Policy(spares=("x", "y"), max_restarts=0), "failed once without contributing to a new step"
    assert policy.die(A, 0)[1:] + policy.tick(0) == [
        *moves(A, why, "host_a", "for 3600 s", "x"),
        Start(A, ("x",)),
    ]
    assert policy.die(A, 5) == [Kill(A), given_up(f"a {why}")]


def test_a_host_that_fails_audits_is_excluded_permanently() -> None:
    policy, why = Policy(spares=("x",), max_failed_audits=1), "computed wrong gradients in 1 of the audits"
    assert fail(policy, A, 0, 79) == [*moves(A, why, "host_a", "permanently", "x"), Start(A, ("x",))]
    assert fail(policy, A, 10**12, 79) == [given_up(f"a {why}")]


def test_too_many_failures_in_total_end_the_run() -> None:
    policy = with_standbys(max_run_failures=1)
    reason = "The run ends: its groups failed 2 times within 3600 s, more than launch.max_run_failures."
    assert policy.at(0, exited(A)) == [Kill(A), Promote(A)]
    assert policy.die(B, 1) == [Kill(B), Say(reason), *terminated(A, C), KillStandby(B)]
    assert policy.die(A, 2, 0) + policy.die(C, 2, 0) == [KillStandby(C), End(False, reason)]


def test_a_stop_ends_the_standbys() -> None:
    policy = with_standbys((A, B))
    policy.at(1, STOP)
    assert policy.die(A, 2, 0) + policy.die(B, 2, 0) == [
        KillStandby(A),
        KillStandby(B),
        End(False, STOP.reason),
    ]


def test_a_delay_stops_doubling() -> None:
    assert doubled(1, 10**9) == 1 << 40


def test_a_host_with_a_long_exclusion_does_not_block_one_with_a_shorter_one() -> None:
    often, once = (
        Host(name, Budget(1, WINDOW_MS), HostState.UP, exclusions=count)
        for name, count in (("x", 2), ("y", 0))
    )
    spares = SpareHosts([], WINDOW_MS)
    assert [spares.exclude(host, 0) for host in (often, once)] == [4 * WINDOW_MS, WINDOW_MS]
    assert spares.take(WINDOW_MS) is once


def test_the_budget_is_named_only_if_it_makes_a_restart_wait() -> None:
    assert fail(Policy(max_group_failures=0, restart_delay_ms=0), A, 1) == [start(A)]
    policy = Policy(trained="abc")
    assert fail(policy, A, 1) == [start(A)]
    assert policy.die(A, 2) == [Kill(A)] and policy.next_at(102) == [start(A)]
