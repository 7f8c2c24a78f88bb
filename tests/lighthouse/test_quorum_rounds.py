"""Which requests and faults count in a round, and which processes are in the resulting quorum (rules L2 to L4, L8, R3)."""

from __future__ import annotations

from core_driver import START, Driver, process, trio

from lighthouse.common.messages import (
    AWAY,
    Fault,
    Head,
    Position,
    Process,
    Progress,
    QuorumFormed,
)
from lighthouse.core.interface import (
    ExitSeen,
)


def test_the_base_is_the_greatest_head_of_the_last_quorum_and_its_holders_come_first() -> None:
    driver = trio()
    last_id = driver.quorum.id
    for name, head in zip("abc", (Head(9, 1), Head(4, last_id), Head(5, last_id)), strict=True):
        driver.ask_fenced(name, head)
    assert (driver.quorum.base, driver.members) == (Head(5, last_id), "c (a) (b)")


def test_the_first_quorum_does_not_wait_for_a_broken_stream_or_include_a_busy_group() -> None:
    driver = Driver(join_timeout_ms=50)
    driver.connect("a")
    driver.connect("b")
    driver.ask("a")
    driver.up("a", Fault(1, None, "of another job"))
    assert driver.waiting.startswith("for b, 1 ready")
    driver.disconnect("b")
    assert driver.waiting.startswith("for more replicas")
    driver.connect("c")
    driver.ask("c", Position(0, START, in_sync=True, progress=Progress(0, AWAY)))
    driver.connect("d")
    driver.ask("d", Position(0, START, disk_head=START))
    assert not driver.record.ended
    driver.wait(50)
    assert driver.members == "a d" and driver.quorum.reload


def test_later_requests_do_not_extend_the_boundary_grace() -> None:
    driver = trio()
    driver.form("d")
    driver.ask_fenced("a")
    driver.wait(100)
    driver.ask_fenced("a b")
    driver.until(lambda: (driver.quorum.id, True) in driver.revocations("c"), 100)
    assert driver.messages("d") == []


def test_a_member_whose_request_is_ignored_is_still_awaited() -> None:
    driver = trio()
    driver.ask_fenced("a")
    driver.ask("b")
    assert driver.waiting == "for b, c to acknowledge the quorum change"


def test_a_non_member_that_has_fenced_any_quorum_must_also_fence_the_last_one() -> None:
    driver = trio()
    driver.connect("d", position=Position(1, START))
    driver.ask("d", Position(1, START))
    assert driver.revocations("d") == [(driver.quorum.id, True)] and not driver.round


def test_a_member_that_reconnects_with_the_previous_quorum_is_sent_the_current_one() -> None:
    driver = trio()
    before = driver.quorum
    driver.ask_fenced("a b c")
    driver.connect("a", before)
    assert driver.messages("a") == [QuorumFormed(driver.quorum)] * 2


def test_without_valid_faults_the_youngest_member_is_evicted_regardless_of_rank() -> None:
    driver = trio()
    driver.form("d")
    driver.ask_fenced("a b")
    driver.ask("c", Position(driver.quorum.id, START))
    assert driver.members == "a b d (c)"
    for reporter, named in ("da", "ad", "aa"):  # d was not in the previous quorum.
        driver.up(reporter, Fault(driver.quorum.id - 1, named, "late"))
    driver.ask_fenced("a b c d a b c d")
    assert driver.members == "a b d c", "the first failure had other roles"
    driver.ask_fenced("a b c d")
    assert driver.members == "a b c" and driver.logged("no reported fault involves d")


def test_a_single_member_that_fails_twice_pauses() -> None:
    driver = Driver(expected_replicas=1)
    driver.form("a")
    driver.ask_fenced("a a a")
    assert driver.waiting.startswith("to retry")


def test_an_exit_is_stored_once_and_only_for_a_member() -> None:
    driver = trio()
    driver.exit_seen("a")
    driver.connect("a2")
    record = driver.record
    for who in (process("a"), Process("a", ""), process("z"), Process("z", "")):
        driver.event(ExitSeen(who))
    assert driver.record is record and driver.state("a2") == "joiner"
