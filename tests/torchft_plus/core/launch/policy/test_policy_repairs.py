"""The restart policy for groups that fail the Lighthouse's link tests."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
from support.policy_driver import (
    GRACE_MS,
    IDS,
    LIMITS,
    STOP,
    A,
    B,
    C,
    Policy,
    exited,
    gone,
    hosts_of,
    start,
    terminated,
)

from torchft_plus.core.launch.policy.interface import (
    Cleared,
    Emit,
    End,
    Finishing,
    HostAdded,
    HostDistrusted,
    HostUp,
    Kill,
    KillStandby,
    PolicyEffect,
    Progressed,
    Say,
    Start,
    Suspected,
)
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy

WINDOW_MS = round(1000 * LIMITS.restarts.failure_window_s)


def suspected(who: str = A, **changes: Any) -> Suspected:
    return replace(Suspected(who, (0,), 2, proven=True, alone=True, others_hold_state=True), **changes)


def decision(action: str, reason: str, who: str = A) -> Emit:
    return Emit("repair", {"replica_id": who, "action": action, "reason": reason})


def killed(who: str = A) -> list[PolicyEffect]:
    fields = {"replica_id": who, "cause": "suspect", "reason": "it fails the link tests"}
    return [Emit("killing", fields), Kill(who)]


RESTART = [decision("restart", "the fault may end with its processes"), *killed()]
MOVE = [decision("move", "a restart has not helped"), *killed()]
MOVED = {"replica_id": A, "left": "host_a", "host": "x"}
MOVE_AT_ONCE = [decision("move", "the fault keeps returning"), *killed()]
NO_SPARE = [decision("none", "a restart has not helped, and no spare is free")]


def start_again(policy: RestartPolicy, now_ms: int, who: str = A) -> list[PolicyEffect]:
    return policy.handle(exited(who), now_ms) + policy.handle(gone(who), now_ms) + policy.tick(now_ms)


def restarted(**settings: Any) -> Policy:
    policy = Policy(trained="abc", **settings)
    assert policy.at(1, suspected()) == RESTART
    assert start_again(policy, 1) == [start(A)]
    return policy


def test_a_suspect_is_restarted_once_and_moved_once_and_no_budget_is_charged() -> None:
    policy = restarted(spares=("x", "y"), max_restarts=0, max_run_failures=1)
    assert policy.at(2, suspected(failures=1)) == []
    assert policy.at(3, suspected()) == MOVE
    assert start_again(policy, 3) == [
        Emit("moved", {**MOVED, "reason": "has a network fault", "excluded": True}),
        Say(
            f"a has a network fault: host_a is excluded for {WINDOW_MS // 1000} s, and the group moves to x."
        ),
        Start(A, ("x",)),
    ]
    assert policy.at(4, suspected(), suspected(failures=3)) == [
        decision("none", "neither a restart nor another host has helped")
    ]
    assert policy.at(9 * WINDOW_MS, suspected(failures=4)) == [] and policy.deadline_ms() is None
    assert [(group.failures, group.budget.spent) for group in policy.groups.values()] == [(0, 0)] * 3


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"others_hold_state": False}, "it may hold the only copy of the newest state"),
        (
            {"proven": False, "alone": False},
            "several groups have failed their tests, which may be an outage of the network",
        ),
    ],
)
def test_the_last_holder_and_a_crowd_are_left_alone(changes: dict[str, bool], reason: str) -> None:
    policy = Policy(spares=("x",), trained="abc")
    assert policy.at(1, suspected(**changes), suspected(failures=3, **changes)) == [decision("none", reason)]


def test_a_suspect_is_kept_if_the_other_holders_have_died_since_the_test() -> None:
    policy = Policy((A, B), trained="ab")
    assert start_again(policy, 1, B) == [Kill(B), start(B)]
    assert policy.at(1, suspected()) == [decision("none", "it may hold the only copy of the newest state")]


def test_an_unproven_suspect_is_restarted_but_not_moved() -> None:
    policy = Policy(spares=("x",), trained="abc")
    assert policy.at(1, suspected(proven=False)) == RESTART
    start_again(policy, 1)
    assert policy.at(2, suspected(proven=False)) == [
        decision("none", "a restart has not helped, and the tests do not show which host is at fault")
    ]
    assert policy.at(3, suspected(failures=3, alone=False)) == MOVE


@pytest.mark.parametrize(("ranks", "hosts"), [((3,), "15"), ((0, 1), "52"), ((), "56")])
def test_only_the_hosts_of_the_failing_ranks_are_replaced(ranks: tuple[int, ...], hosts: str) -> None:
    policy = RestartPolicy((A, B), 4, "123456", replace(LIMITS, hosts_per_replica=2))
    for host in "123456":
        policy.handle(HostUp(host), 0)
    policy.tick(0)
    for expected in ("12", hosts):
        policy.handle(suspected(ranks=ranks), 1)
        assert start_again(policy, 1)[-1] == Start(A, tuple(expected))


def test_the_backend_is_asked_for_a_host_and_the_suspect_moves_when_it_arrives() -> None:
    policy = restarted()
    assert policy.at(2, suspected()) == NO_SPARE and policy.host_demand(2).missing == 1
    assert policy.at(3, HostAdded("x")) == [] and policy.host_demand(3).missing == 0
    assert policy.at(4, HostUp("x")) == MOVE
    assert start_again(policy, 4)[-1] == Start(A, ("x",)) and policy.host_demand(4).missing == 0


def test_a_new_host_moves_no_suspect_that_has_passed_or_may_have_become_the_last_holder() -> None:
    for events in ([Cleared(A)], [exited(B), exited(C)]):
        policy = restarted()
        policy.at(2, suspected(), *events)
        assert policy.at(3, HostAdded("x"), HostUp("x")) == []


def test_two_suspects_do_not_count_on_the_same_spare() -> None:
    policy = restarted(spares=("x",))
    policy.at(1, suspected(B))
    start_again(policy, 1, B)
    assert policy.at(2, suspected(), suspected(B)) == [
        *MOVE,
        decision("none", "a restart has not helped, and no spare is free", B),
    ]


def test_a_standby_stays_behind_on_no_faulty_host() -> None:
    policy = restarted(spares=("x",))
    policy.groups[A].has_standby = True
    policy.at(2, suspected())
    effects = start_again(policy, 2)
    assert (effects[0], effects[-1]) == (KillStandby(A), Start(A, ("x",)))


@pytest.mark.parametrize(("now_ms", "effects"), [(WINDOW_MS, MOVE), (WINDOW_MS + 1, RESTART)])
def test_a_fault_that_returns_counts_as_new_after_a_window(now_ms: int, effects: list[PolicyEffect]) -> None:
    policy = restarted(spares=("x",))
    assert policy.at(2, Progressed(A)) + policy.at(now_ms, suspected()) == effects


def test_a_run_that_finishes_without_a_suspect_does_not_wait_for_it() -> None:
    policy = Policy((A, B), trained="ab")
    assert policy.at(1, suspected(failures=1)) == [] and policy.is_calm()
    assert policy.at(2, Finishing(B), Finishing(B, completed=True)) == terminated(A)
    assert policy.at(3, suspected()) == []
    assert policy.finish(B, 3) + policy.at(3, exited(A, status=0), gone(A)) == [
        End(True, "all groups have ended")
    ]


@pytest.mark.parametrize(
    ("others_hold_state", "limit_ms"), [(True, GRACE_MS), (False, LIMITS.busy_timeout_ms)]
)
def test_a_stop_gives_a_suspect_time_to_save_if_it_may_be_needed(
    others_hold_state: bool, limit_ms: int
) -> None:
    policy = Policy(trained="abc")
    policy.at(0, suspected(failures=1, others_hold_state=others_hold_state), STOP)
    assert policy.groups[A].deadline_ms() == limit_ms


def test_a_launcher_that_adopts_the_run_continues_the_repair() -> None:
    def adopted(policy: RestartPolicy) -> RestartPolicy:
        successor = RestartPolicy(IDS, 1, (*hosts_of(IDS), "x", "y"), LIMITS)
        successor.restore(json.loads(json.dumps(policy.save(0))), 0, 2)
        for host in (*hosts_of(IDS), "x", "y"):
            successor.handle(HostUp(host), 2)
        return successor

    policy = adopted(restarted(spares=("x", "y")))
    assert policy.handle(suspected(), 2) == MOVE
    policy = adopted(policy)
    assert start_again(policy, 2)[-1] == Start(A, ("x",))
    policy = adopted(policy)
    assert policy.handle(suspected(), 2) == [
        decision("none", "neither a restart nor another host has helped")
    ]
    assert adopted(policy).handle(suspected(failures=3), 2) == []


def test_a_group_that_keeps_breaking_quorums_moves_without_a_restart() -> None:
    policy = Policy(trained="abc", spares=("x",))
    assert policy.at(1, suspected(failures=1, broken_quorums=2, proven=False)) == []
    assert policy.at(2, suspected(failures=1, broken_quorums=2)) == MOVE_AT_ONCE
    assert start_again(policy, 2)[-1] == Start(A, ("x",))


def test_without_a_spare_it_is_restarted_once_and_then_waits_for_one() -> None:
    policy = Policy(trained="abc")
    assert policy.at(1, suspected(failures=1, broken_quorums=2)) == RESTART
    assert start_again(policy, 1) == [start(A)]
    assert policy.at(2, suspected(failures=0, broken_quorums=2)) == NO_SPARE
    assert policy.at(3, HostAdded("x"), HostUp("x")) == MOVE


def test_a_host_that_failed_in_an_earlier_launch_is_left_at_its_first_proven_fault() -> None:
    policy = Policy(trained="abc", spares=("x",))
    assert policy.at(1, HostDistrusted("host_a", 1), suspected(failures=1)) == MOVE_AT_ONCE


@pytest.mark.parametrize(("spares", "host"), [((), "host_a"), (("x", "y"), "x")])
def test_a_launch_starts_on_such_a_host_only_if_it_has_no_other(spares: tuple[str, ...], host: str) -> None:
    policy = RestartPolicy(IDS, 1, hosts_of(IDS) + spares, LIMITS)
    for event in (HostDistrusted("host_a", 1), *map(HostUp, hosts_of(IDS) + spares)):
        policy.handle(event, 0)
    starts = [effect for effect in policy.tick(0) if isinstance(effect, Start)]
    assert starts == [Start(A, (host,)), start(B), start(C)]


def test_such_a_host_is_the_last_spare() -> None:
    policy = Policy(trained="abc", spares=("x", "y"))
    assert policy.at(1, HostDistrusted("x", 1), suspected(broken_quorums=2)) == MOVE_AT_ONCE
    assert start_again(policy, 1)[-1] == Start(A, ("y",))
