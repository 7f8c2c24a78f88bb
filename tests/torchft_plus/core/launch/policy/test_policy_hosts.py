"""The restart policy when hosts come and go, and when a group has several."""

from __future__ import annotations

from dataclasses import replace

from support.policy_driver import LIMITS, STOP, A, B, C, Policy, exited, gone, start

from torchft_plus.core.config.restarts import RestartOptions
from torchft_plus.core.launch.policy.interface import (
    Drained,
    Emit,
    HostLost,
    HostUp,
    Kill,
    KillStandby,
    PolicyEffect,
    Progressed,
    Say,
    Start,
)
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy


def moves(who: str, left: str, host: str) -> list[PolicyEffect]:
    return [
        Emit("moved", {"replica_id": who, "left": left, "host": host, "reason": "has lost its host"}),
        Say(f"{who} moves from {left} to the spare {host}."),
    ]


def test_a_group_starts_when_all_its_hosts_are_up_and_takes_no_spare_before_one_is_lost() -> None:
    policy = RestartPolicy((A, B), 2, ("1", "2", "3", "4", "5"), replace(LIMITS, hosts_per_replica=2))
    assert policy.tick(0) == []
    assert [policy.handle(HostUp(host), 1) for host in "1352"] == [[], [], [], [Start(A, ("1", "2"))]]
    assert policy.handle(HostLost("4"), 2) == [*moves(B, "4", "5"), Start(B, ("3", "5"))]


def test_the_group_of_a_lost_host_moves_at_once_and_the_host_is_a_spare_when_it_is_back() -> None:
    policy = Policy(spares=("x", "y"), trained="abc", max_restarts=0)
    assert policy.at(1, HostLost("x"), HostLost("host_a"), gone(A)) == [Kill(A)]
    assert policy.tick(1) == [*moves(A, "host_a", "y"), Start(A, ("y",))]
    assert policy.at(2, HostLost("host_b"), gone(B)) + policy.tick(2) == [
        Kill(B),
        Say("b waits for host_b, since no spare is free."),
    ]
    assert policy.at(3, HostUp("host_a")) == [*moves(B, "host_b", "host_a"), Start(B, ("host_a",))]


def test_without_a_spare_a_group_waits_for_its_host_up_to_a_limit() -> None:
    policy = Policy(trained="abc", host_wait_s=60)
    policy.at(0, HostLost("host_a"), gone(A), HostLost("host_b"), gone(B))
    policy.tick(0)
    assert policy.at(5_000, HostUp("host_a")) == [start(A)]
    assert policy.next_at(60_000) == [Say("b found no host within 60 s, and is left out until one arrives.")]


def test_a_host_whose_exclusion_has_expired_is_used_at_the_end_of_the_wait() -> None:
    policy = Policy(spares=("x",), trained="abc", max_restarts=0, failure_window_s=10, host_wait_s=60)
    policy.die(A, 0)
    policy.at(0, HostLost("host_b"), gone(B))
    policy.tick(0)
    assert policy.next_at(60_000)[-1] == Start(B, ("host_a",))


def test_a_group_without_a_host_does_not_delay_the_end_of_the_run() -> None:
    policy = Policy((A, B), trained="ab")
    policy.at(0, HostLost("host_a"), gone(A))
    policy.tick(0)
    assert policy.finish(B, 1)[-1].finished


def test_a_host_that_is_lost_while_its_group_is_to_end_is_not_waited_for() -> None:
    policy = Policy((A,), trained="a")
    policy.at(0, STOP)
    assert [type(one).__name__ for one in policy.at(1, HostLost("host_a"), gone(A))] == ["Kill", "End"]


def test_a_lost_host_also_ends_its_standby() -> None:
    policy = Policy(standbys=1)
    policy.at(0, *map(Progressed, (A, B, C, A)))
    assert policy.at(1, HostLost("host_a")) == [KillStandby(A), Kill(A)]


def test_losses_count_against_host_and_run_unless_they_were_injected() -> None:
    policy = Policy(trained="abc", max_run_failures=1)
    for now_ms, injected in enumerate((True, True, False)):
        policy.at(now_ms, HostLost("host_a", injected), gone(A), HostUp("host_a"))
        assert policy.tick(now_ms) == [start(A)]
    assert "more than launch.max_run_failures" in policy.at(9, HostLost("host_a"), gone(A))[1].text


def test_only_the_host_where_a_groups_failures_begin_is_excluded() -> None:
    limits = replace(LIMITS, restarts=RestartOptions(max_host_failures=1), hosts_per_replica=2)
    for second, hosts in (
        (exited(A, 3), ("1", "x")),
        (exited(A, 1), ("1", "2")),
        (HostLost("2"), ("1", "x")),
    ):
        policy = RestartPolicy((A,), 4, ("1", "2", "x"), limits)
        for event in (*map(HostUp, "12x"), exited(A, 2), gone(A), Progressed(A), second, gone(A)):
            policy.handle(event, 0)
            effects = policy.tick(0)
        assert effects[-1] == Start(A, hosts)


def test_groups_of_an_earlier_launcher_keep_running_on_their_hosts() -> None:
    policy = RestartPolicy((A, B), 1, ("1", "2", "3"), LIMITS, running={B: ("1",)})
    assert policy.tick(0) + [one for host in "123" for one in policy.handle(HostUp(host), 1)] == [
        Start(A, ("2",))
    ]
    policy.validate()
    assert policy.handle(exited(B), 2) + policy.handle(gone(B), 2) + policy.tick(2) == [
        Kill(B),
        Start(B, ("1",)),
    ]


def test_a_drained_group_moves_to_a_spare_at_once_and_its_host_is_not_used_again() -> None:
    policy = Policy(spares=("x",), trained="abc")
    assert policy.at(5, Drained(A)) == []
    assert policy.die(A, 10, injected=True)[-2:] == [
        Emit("moved", {"replica_id": A, "left": "host_a", "host": "x", "reason": "is drained"}),
        Say("a is drained, and moves to x."),
    ]
    assert policy.next_at(10) == [Start(A, ("x",))]
    policy.at(20, Drained(B))
    assert policy.die(B, 20, injected=True)[-1] == Say(
        "b is drained, and no spare is free: the run continues without it."
    )
    assert policy.deadline_ms() is None
    policy.die(A, 30, injected=True)
    assert policy.tick(10_000) == [Start(A, ("x",))], "only the life that was drained moves"


def test_a_drained_group_keeps_no_rank_and_no_standby() -> None:
    policy = Policy(ranks=2, spares=("x",), trained="abc", restart="rank")
    assert policy.at(1, Drained(A), exited(A, 1))[-1] == Kill(A)
    policy = Policy(spares=("x",), standbys=1)
    policy.at(0, *map(Progressed, "abcabc"))
    assert KillStandby(A) in policy.at(1, Drained(A), exited(A), gone(A))
