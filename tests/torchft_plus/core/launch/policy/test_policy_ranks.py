"""The restart policy below a group: one rank is replaced, and the others keep their processes."""

from __future__ import annotations

import pytest
from support.policy_driver import GRACE_MS, STOP, A, B, Policy, exited, given_up, gone, start, terminated

from torchft_plus.core.launch.policy.interface import Kill, Progressed, RankExited, ReplaceRank, Say, Unwound


def policy_of(**options: object) -> Policy:
    return Policy(ranks=2, trained="abc", restart="rank", **options)


@pytest.mark.parametrize("status", [-9, -11, 1])
def test_a_dead_rank_is_replaced_alone_each_time(status: int) -> None:
    policy = policy_of()
    for now_ms, rank in enumerate((1, 0, 1)):
        assert policy.at(now_ms, exited(A, rank, status)) == [ReplaceRank(A, rank)]
        assert policy.deadline_ms() == now_ms + GRACE_MS and not policy.is_calm()
        assert policy.at(now_ms, Unwound(A), Progressed(A)) == [] and policy.deadline_ms() is None


@pytest.mark.parametrize("status", [2, 75, 76, 77, 78, 79, 80])
def test_a_group_level_exit_status_ends_the_whole_group(status: int) -> None:
    assert policy_of().at(1, exited(A, 1, status))[0] == Kill(A)


def test_a_group_that_cannot_reproduce_the_updates_is_given_up_and_the_run_continues() -> None:
    policy = Policy(trained="abc")
    assert policy.die(A, 1, 80) == [Kill(A), given_up("a cannot reproduce the other groups' updates")]
    assert policy.deadline_ms() is None and policy.is_calm()


def test_ranks_are_kept_only_if_their_incarnation_has_trained_and_is_otherwise_intact() -> None:
    assert Policy(ranks=2, trained="abc").at(1, exited(A, 1)) == [Kill(A)]
    assert Policy(ranks=2, restart="rank").at(1, exited(A, 1)) == [Kill(A)]
    assert policy_of().at(1, RankExited(A, 1, -9, False, False, alone=False)) == [Kill(A)]
    assert policy_of().at(1, exited(A, 0, 0), exited(A, 1)) == [Kill(A)]


def test_a_second_death_before_a_new_step_ends_the_whole_group() -> None:
    policy = policy_of()
    assert policy.at(1, exited(A, 1), Progressed(A), exited(A, 0), Unwound(A)) == [ReplaceRank(A, 1), Kill(A)]
    assert policy.at(2, gone(A)) + policy.next_at(102) == [start(A)]


def test_a_rank_that_does_not_unwind_ends_the_whole_group() -> None:
    policy = policy_of()
    policy.at(1, exited(A, 1))
    said = Say("The surviving ranks of a did not all unwind within 15 s: restarting the whole group.")
    assert policy.next_at(1 + GRACE_MS) == [said, Kill(A)]
    assert policy.at(20_000, gone(A)) + policy.tick(20_000) == [start(A)]


def test_a_rank_failure_over_the_budget_restarts_the_whole_group() -> None:
    policy = policy_of(max_group_failures=1)
    assert policy.at(1, exited(A, 1), Unwound(A), Progressed(A), exited(A, 1)) == [ReplaceRank(A, 1), Kill(A)]


def test_unwinding_does_not_clear_the_deadline_of_a_group_that_is_ending() -> None:
    policy = policy_of()
    policy.at(1, exited(A, 1), exited(B, 1), exited(B, 0, 0), Unwound(B))
    assert policy.groups[B].until_ms == 1 + GRACE_MS
    assert policy.at(5, STOP)[1:3] == terminated(A)
    assert policy.at(6, Unwound(A)) == [] and policy.groups[A].until_ms == 5 + GRACE_MS
