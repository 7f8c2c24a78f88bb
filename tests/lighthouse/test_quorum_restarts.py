"""Restarts of the Lighthouse, with its store and without (R1, R2): the quorum core, driven directly."""

from __future__ import annotations

import pytest
from core_driver import START, Driver, process, trio

from lighthouse.common.messages import (
    Head,
    Member,
    Position,
    Quorum,
    QuorumFormed,
    Revoke,
    Vote,
)
from lighthouse.common.timeouts import Timeouts
from lighthouse.common.wire import MAX_NUMBER
from lighthouse.core.interface import (
    Record,
)

# --- R1, R2: restarts of the Lighthouse ----------------------------------------------------------------------------


def test_a_restart_with_the_store_keeps_the_quorum_without_disturbing_its_members() -> None:
    before = trio()
    driver = Driver(before.record, clock_seconds=2_000)
    for name in "abc":
        driver.connect(name, before.quorum)
    driver.wait(10_000, beats="a b c")
    assert driver.quorum == before.quorum
    assert all(driver.messages(name) == [] for name in "abc")


def test_after_a_restart_with_the_store_a_member_that_does_not_reconnect_is_evicted() -> None:
    before = trio()
    driver = Driver(before.record)
    driver.connect("a", before.quorum)
    driver.connect("b", before.quorum)
    driver.wait(2_999, beats="a b")
    assert driver.messages("a") == []
    driver.wait(1, beats="a b")
    driver.ask_fenced("a b", head=Head(5, before.quorum.id))
    assert driver.members == "a b"
    assert driver.quorum.id > before.quorum.id


def test_newcomers_do_not_start_a_second_run_while_the_first_is_unreachable() -> None:
    before = trio()
    driver = Driver(before.record, min_replicas=2)
    for name in "xy":
        driver.connect(name)
        driver.ask(name)
    driver.wait(100_000, beats="x y")
    assert driver.quorum == before.quorum
    assert "a/1" in driver.waiting


def test_without_the_store_the_reported_quorum_is_restored_once_all_members_reconnect() -> None:
    before = trio()
    driver = Driver(None, clock_seconds=5, expected_replicas=3)
    driver.connect("d")
    driver.ask("d")
    driver.connect("a", before.quorum)
    driver.connect("b", before.quorum)
    driver.wait(10_000, beats="a b d")
    assert driver.core.q_last is None
    assert not any(isinstance(w, (QuorumFormed, Revoke)) for w in driver.messages("a"))
    driver.connect("c", before.quorum)
    assert driver.quorum == before.quorum
    assert driver.record is not None
    assert driver.record.q_last == before.quorum
    assert driver.revocations("a") == [(before.quorum.id, False)], "now d may join"
    driver.ask_fenced("a b c", head=Head(3, before.quorum.id))
    assert driver.members == "a b c (d)"
    assert driver.quorum.id > before.quorum.id


@pytest.mark.parametrize("how", ["exit", "incarnation"])
def test_without_the_store_a_member_that_is_certainly_gone_is_not_awaited(how: str) -> None:
    before = trio()
    driver = Driver(None, clock_seconds=5)
    driver.connect("a", before.quorum)
    driver.connect("b", before.quorum)
    if how == "exit":
        driver.exit_seen("c")
    else:
        driver.connect("c2")
    driver.wait(3_000, beats="a b c2")
    assert driver.quorum == before.quorum
    assert driver.revocations("a") == [(before.quorum.id, True)]
    driver.ask_fenced("a b", head=Head(3, before.quorum.id))
    assert driver.members == "a b"


def test_a_reported_quorum_overrides_an_older_stored_one() -> None:
    before = trio()
    stale = before.record
    before.exit_seen("c")
    before.ask_fenced("a b")
    driver = Driver(stale, clock_seconds=5)
    driver.connect("a", before.quorum)
    driver.connect("b", before.quorum)
    driver.wait(10_000, beats="a b")
    assert driver.quorum == before.quorum
    assert driver.messages("a") == []


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_checkpoint_from_a_quorum_unknown_after_a_lost_store_is_announced(when: str) -> None:
    """a is in quorum 1. b and c continued without it in quorum 2, then died, and b left a checkpoint."""
    before = trio()
    old = before.quorum
    before.exit_seen("a")
    before.ask_fenced("b c")
    disk = Head(40, before.quorum.id)
    restarted = Position(0, disk, in_sync=True, disk_head=disk)
    driver = Driver(None, clock_seconds=2_000)
    if when == "before":
        driver.connect("b2", position=restarted)
    driver.connect("a", old)
    driver.exit_seen("b")
    driver.exit_seen("c")
    driver.wait(3_000, beats="a b2")
    assert driver.quorum == old
    if when == "after":
        assert "total loss" not in driver.announcements("a")
        driver.connect("b2", position=restarted)
    driver.ask("b2", restarted)
    driver.ask_fenced("a")
    assert driver.members == "a (b2)"
    assert "total loss: the store was lost" in driver.announcements("a")
    driver.ask_fenced("a b2")
    assert "total loss" not in driver.announcements("a"), "it is said once"


def test_an_open_round_continues_after_a_restart() -> None:
    before = trio()
    driver = Driver(before.record)
    fenced = Position(before.quorum.id, START, Vote(1, before.quorum.id), in_sync=True)
    for name in "ab":
        driver.connect(name, before.quorum, fenced)
        driver.ask(name, fenced)
    driver.connect("c", before.quorum)
    assert driver.revocations("c") == [(before.quorum.id, True)]
    driver.ask("c", fenced)
    assert driver.members == "a b c"
    assert driver.quorum.base == Head(1, before.quorum.id)


def quorum_of(quorum_id: int, names: str) -> Quorum:
    return Quorum(quorum_id, tuple(Member(process(name), "host:1", True) for name in names.split()), START)


@pytest.mark.parametrize(
    ("old", "new", "replaced"),
    [
        ((5, "a"), (6, "a2"), True),
        ((5, "a"), (5, "a2"), False),
        ((5, "a"), (6, "b"), False),
        ((7, "b"), (6, "a2"), True),
    ],
)
def test_only_membership_in_a_later_quorum_replaces_a_process_without_a_ping(
    old, new, replaced: bool
) -> None:
    driver = Driver()
    driver.connect("a", quorum_of(*old))
    driver.connect("a2", quorum_of(*new))
    assert bool(driver.retired("a")) == replaced


def test_the_newest_reported_quorum_is_restored_three_seconds_after_the_first_report() -> None:
    driver = Driver(expected_replicas=1, restart_timeout_ms=0)
    for name, quorum_id in (("a", 5), ("b", 7), ("c", 6)):
        driver.wait(1_000)
        driver.connect(name, quorum_of(quorum_id, name), Position(0, Head(4, quorum_id)))
    driver.connect("d", quorum_of(MAX_NUMBER, "d"))
    driver.connect("e")
    driver.ask("e")
    assert "reported quorum 7" in driver.waiting and driver.logged("reports quorum") == 2
    driver.until(lambda: driver.logged("restored quorum 7 from its members"), 1_000)
    driver.exit_seen("b")
    assert driver.quorum.reason.endswith(", 4 steps are lost")


def test_a_reported_quorum_waits_for_a_member_until_it_is_certainly_gone() -> None:
    driver = Driver(timeouts=Timeouts(6_000, 10_000, 5_000))
    driver.exit_seen("c")
    driver.connect("d2")
    driver.connect("a", quorum_of(5, "a b c d"))
    driver.until(lambda: driver.core.q_last, 10_103, "a")
    assert [why for _, why in driver.record.gone] == [
        "the process exited",
        "replaced by another incarnation",
    ]


def test_a_reported_member_that_never_got_the_quorum_must_fence_it_too() -> None:
    driver = Driver(min_replicas=2)
    driver.connect("b")
    driver.ask("b")
    driver.connect("a", quorum_of(5, "a b"))
    driver.wait(3_000)
    assert not driver.round and driver.messages("b") == [QuorumFormed(driver.quorum)]


def test_a_stored_member_that_never_got_its_quorum_must_fence_the_next_one() -> None:
    driver = Driver(Record(1, quorum_of(5, "a b")), join_timeout_ms=0)
    driver.connect("a")
    driver.ask_fenced("a")
    driver.connect("b")
    assert driver.revocations("b") == [(driver.quorum.id, True)]


def test_a_forgotten_quorum_is_announced_once_even_if_only_a_waiting_incarnation_knew_it() -> None:
    driver = Driver()
    driver.connect("a", quorum_of(5, "a"))
    driver.connect("b")
    driver.connect("b2", position=Position(9, START))
    driver.exit_seen("b")
    driver.until(lambda: driver.logged("the store was lost"), 3_000)
    driver.ask_fenced("a")
    assert driver.logged("the store was lost") == 1


def test_a_store_of_an_older_format_reports_only_that_the_run_has_ended() -> None:
    assert Driver(Record(1, quorum_of(5, "a"), ended=True)).round == "a left gracefully"
