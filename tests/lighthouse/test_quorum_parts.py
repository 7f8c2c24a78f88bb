"""The small parts of the quorum core in isolation: clock, ids, settings and blame."""

from __future__ import annotations

import pickle

import pytest
from core_driver import START, process

from lighthouse.common.addresses import is_name
from lighthouse.common.messages import (
    Head,
    Member,
    Quorum,
)
from lighthouse.common.wire import MAX_NUMBER
from lighthouse.core.blame import EVERYBODY, Blame
from lighthouse.core.clock import RunningClock, tick_and_gap_ms
from lighthouse.core.ids import QuorumIds, epoch_of
from lighthouse.core.interface import (
    CoreConfig,
)

A, B = process("a"), process("b")


def test_the_clock_counts_only_time_in_which_the_lighthouse_ran() -> None:
    clock = RunningClock(max_gap_ms=200)
    readings = [clock.read(ms) for ms in (1_000, 1_000, 1_200, 1_401, 1_300, 1_350)]
    assert readings == [(0, False), (0, False), (200, False), (400, True), (400, False), (450, False)]


def test_the_clock_is_read_often_enough_to_tell_a_pause_from_a_late_tick() -> None:
    assert tick_and_gap_ms(5_000, 800) == (800, 1_600)
    assert [tick_and_gap_ms(ms, 100) for ms in (2, 200, 1_000, 5_000)] == [
        (1, 2),
        (50, 100),
        (100, 500),
        (100, 1_000),
    ]


def test_epochs_stay_compatible_with_ids_stored_by_earlier_lighthouses() -> None:
    assert epoch_of(1_900_000_000) == 1_900_000_000 * 1024
    assert epoch_of(1_900_000_001) == 1_900_000_000 * 1024 + 64
    assert epoch_of(1e12) == (MAX_NUMBER >> 22) - 2**32


def test_ids_count_within_an_epoch_until_a_higher_one_is_seen() -> None:
    ids = QuorumIds(None, 0)
    assert [ids.highest, ids.take(), ids.take()] == [0, 1 << 22 | 1, 1 << 22 | 2]
    for seen in (7 << 22 | 5, 3, MAX_NUMBER):
        ids.observe(seen)
    assert (ids.take(), ids.epoch) == (8 << 22 | 1, 8)


@pytest.mark.parametrize(
    "name", ["join_timeout_ms", "restart_timeout_ms", "reconnect_grace_ms", "boundary_grace_ms"]
)
def test_a_duration_may_be_zero_but_not_negative(name: str) -> None:
    CoreConfig(**{name: 0})
    with pytest.raises(ValueError, match=name):
        CoreConfig(**{name: -1})


def ended(blame: Blame, quorum_id: int, committed: bool) -> None:
    blame.quorum_ended(Quorum(quorum_id, (Member(A, "h:1", True), Member(B, "h:1", True)), START), committed)


@pytest.mark.parametrize("name", ["a", EVERYBODY])
def test_the_eviction_delay_doubles_up_to_ten_minutes_and_a_commit_resets_it(name: str) -> None:
    blame = Blame(200_000)
    assert [blame.leave_out(name, 0) for _ in range(3)] == [200_000, 400_000, 600_000]
    ended(blame, 1, committed=True)
    assert blame.leave_out(name, 0) == 200_000


def test_a_fault_counts_once_per_quorum_and_is_cleared_by_a_commit() -> None:
    blame = Blame(1_000)
    blame.fault(1, "a", "b")
    ended(blame, 1, committed=False)
    blame.fault(1, "a", "b")
    assert "a blamed b in 1 fault:" in blame.evidence("b")
    blame.fault(2, "a", "b")
    assert "a blamed b in 2 faults:" in blame.evidence("a")
    assert "no reported fault involves" in blame.evidence("c")
    ended(blame, 2, committed=True)
    assert "no reported fault involves" in blame.evidence("b")


@pytest.mark.parametrize(
    ("faults", "joiners", "expected"),
    [
        ("xa ax", "", "d"),  # Only members' faults count, so the youngest is evicted.
        ("", "b", "b"),
        ("ab", "", "b"),
        ("ab ab ba", "", "b"),
        ("ab ba ba", "", "a"),
        ("ab ba cd", "", "b"),  # Both ends of a broken link name each other.
        ("ab ac", "a", "a"),  # F49
        ("ab ac", "bc", "c"),  # The same faults, from a holder that waits for two slow joiners.
        ("ab ac", "", "a"),
        ("ab ac ad ba", "d", "d"),
        ("ab ab", "a", "a"),  # Of the two ends of one link, the joiner is evicted: it holds no state.
        ("ab", "c", "c"),
        ("ab", "bc", "b"),
        ("ab cb ca", "", "b"),  # Two blame b, and one of them also saw the other one fence.
    ],
)
def test_the_member_that_explains_most_faults_is_blamed(faults: str, joiners: str, expected: str) -> None:
    blame, members = Blame(1_000), [process(name) for name in "abcd"]
    holders = [member for member in members if member.replica_id not in joiners]
    for quorum_id in (1, 2):
        seats = tuple(Member(member, "host:1", member in holders) for member in members)
        blame.quorum_ended(Quorum(quorum_id, seats, Head()), committed=False)
    for quorum_id, (reporter, named) in enumerate(faults.split()):
        blame.fault(quorum_id, reporter, named)
    assert blame.most_blamed(members, blame.candidates(members, holders)) == process(expected)


def test_a_commit_between_two_failures_resets_the_failure_count() -> None:
    blame = Blame(1_000)
    for quorum_id, committed in enumerate((False, True, False)):
        ended(blame, quorum_id, committed)
    assert not blame.candidates([A, B], [A, B])
    assert not is_name(EVERYBODY)


def test_blame_does_not_grow_with_the_number_of_quorums() -> None:
    blame, sizes = Blame(1_000), set()
    for quorum_id in range(5):
        blame.fault(quorum_id, "a", "b")
        ended(blame, quorum_id, committed=True)
        sizes.add(len(pickle.dumps(blame)))
    assert len(sizes) == 1


def test_a_group_that_fails_with_one_peer_after_another_is_evicted() -> None:
    blame, (a, b) = Blame(1_000), (process("a"), process("b"))
    blame.fault(1, "a", "c")
    blame.leave_out("c", 0)
    for quorum_id in (1, 2, 3):
        blame.fault(quorum_id, "a", "b")
        ended(blame, quorum_id, committed=False)
    assert blame.most_blamed([a, b], [a, b]) == a
    ended(blame, 4, committed=True)
    blame.fault(5, "a", "b")
    assert blame.most_blamed([a, b], [a, b]) == b
