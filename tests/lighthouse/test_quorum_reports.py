"""What the quorum core reports to users and its shell: events, status, reasons, and when a decision is due."""

from __future__ import annotations

import pytest
from core_driver import START, Driver, process, trio

from lighthouse.common.messages import (
    AWAY,
    Heartbeat,
    Position,
    Process,
    Progress,
    QuorumRequest,
    Revoke,
)
from lighthouse.core.interface import (
    ExitSeen,
    PeerView,
    Received,
)


def test_the_event_log_has_connections_quorums_losses_revocations_and_announcements() -> None:
    driver = Driver(min_replicas=2)
    quorum_id = driver.form("a b").id
    driver.exit_seen("b")
    driver.wait(5_000, "a")
    assert [(line.kind, line.fields) for line in driver.log] == [
        ("connected", {"replica_id": "a", "incarnation": "1"}),
        ("connected", {"replica_id": "b", "incarnation": "1"}),
        ("formed", {"quorum_id": quorum_id, "members": ["a", "b"], "base_step": 0, "reason": "first quorum"}),
        ("lost", {"replica_id": "b", "incarnation": "1", "reason": "the process exited", "left": False}),
        ("revoke", {"quorum_id": quorum_id, "now": True, "reason": "b is gone: the process exited"}),
        ("announce", {"text": "no new quorum yet: waiting for a to acknowledge the quorum change"}),
    ]


def test_the_decision_log_records_a_round_that_becomes_urgent() -> None:
    driver = trio()
    before = len(driver.core.decision_log())
    driver.form("d")
    driver.fault("a", "b")
    driver.fault("b")
    driver.ask_fenced("a b c")
    why = "a reported a fault with b: broken"
    assert driver.core.decision_log()[before:] == [
        "0 ms: quorum 1 ends at the next step boundary: d wants to join",
        "0 ms: waiting for a, b, c to acknowledge the quorum change",
        f"0 ms: quorum 1 ends now: {why}",
        "0 ms: waiting for b, c to acknowledge the quorum change",
        f"0 ms: quorum 2 formed with a, b, c, d: {why}; continuing from step 0",
    ]
    assert (driver.round, driver.waiting) == ("", "")


def test_the_decision_log_is_bounded_and_not_every_line_is_an_event() -> None:
    driver = Driver()
    for _ in range(201):
        driver.resume()
    driver.exit_seen("a")
    driver.connect("a")
    assert len(driver.core.decision_log()) == 200 and driver.logged("a/1 was rejected")
    assert {line.kind for line in driver.log} == {""}
    assert (driver.core.deadline_ms(), driver.waiting) == (None, "")


def test_a_long_wait_is_announced_once() -> None:
    driver = trio()
    driver.fault("a")
    assert driver.round == "a reported a fault: broken"
    driver.wait(1_000)
    driver.fault("a")
    driver.until(lambda: driver.announcements("b"), 4_000, "a b c")
    driver.fault("a")
    assert driver.logged("no new quorum yet") == 1


def test_neither_a_finished_wait_nor_the_time_between_two_runs_is_announced() -> None:
    driver = trio()
    driver.wait(6_000, "a b c")
    for name in "abc":
        driver.ask(name, Position(driver.quorum.id, START, in_sync=True), leaving=True)
    assert driver.logged("the run has ended") == 1
    driver.wait(6_000)
    assert not driver.logged("no new quorum yet")
    driver = Driver(driver.record)
    assert driver.round == "a left gracefully" and not driver.logged(" ends ")
    driver.form("d")
    driver.until(lambda: driver.announcements("d"), 5_000, "d")


def test_the_status_shows_each_process() -> None:
    driver = Driver(trio().record)
    position = Position(0, START, in_sync=True)
    driver.wait(10)
    for name in ("b", "b2", "c2", "d"):
        driver.try_to_connect(name)
    driver.ask("b2")
    driver.ask("d")
    driver.wait(20)
    assert [driver.view(name) for name in ("a", "b", "b2", "c2", "d")] == [
        PeerView(process("a"), False, False, "member", None, "host:1", 30),
        PeerView(process("b"), True, False, "member", position, "host:1", 20),
        PeerView(process("b2"), True, True, "pending", position, "host:1", 0),
        PeerView(process("c2"), True, False, "pending", position, "host:1", 0),
        PeerView(process("d"), True, True, "joiner", position, "host:1", 20),
    ]
    assert driver.logged("b/2 waits") and driver.logged("restored quorum")
    assert [driver.core.knows(process(name)) for name in ("a", "b2", "d", "a2", "e")] == [True] * 3 + [
        False
    ] * 2
    assert driver.core.knows(Process("d", "")) and not driver.core.knows(Process("e", ""))


def test_most_heartbeats_and_requests_of_a_large_quorum_need_no_decision() -> None:
    driver = trio()
    driver.connect("d")

    def decides(name: str, message: Heartbeat | QuorumRequest) -> bool:
        return driver.core.note(Received(process(name), 1, message), 0)

    phases = ("compute", AWAY, AWAY, "compute")
    assert [decides("a", Heartbeat(Progress(0, phase))) for phase in phases] == [False, True, False, True]
    driver.ask_fenced("a")
    request = QuorumRequest(Position(driver.quorum.id, START, in_sync=True))
    assert [decides(name, request) for name in "bzdc"] == [False, False, True, True]


@pytest.mark.parametrize(
    ("phase", "leaving", "reason", "now"),
    [
        ("", False, "a requested a new quorum", True),
        (AWAY, False, "a is busy", True),
        ("", True, "a wants to leave", False),
    ],
)
def test_a_revocation_says_why_a_member_has_fenced(phase: str, leaving: bool, reason: str, now: bool) -> None:
    driver = trio()
    driver.ask("a", Position(driver.quorum.id, START, progress=Progress(0, phase)), leaving)
    assert (driver.messages("a"), driver.messages("b")) == ([], [Revoke(driver.quorum.id, now, reason)])


def test_a_revocation_names_the_busy_member_that_was_waited_for() -> None:
    driver = trio()
    driver.heartbeat("b", 5, "busy")
    driver.ask_fenced("a")
    assert driver.round == "a requested a new quorum while b is busy"


def test_only_the_last_exits_are_remembered() -> None:
    core = Driver().core
    for number in range(4_097):
        core.note(ExitSeen(Process("a", str(number))), 0)
    assert [core.gone_because(Process("a", number)) for number in "01"] == [None, "the process exited"]


def test_the_log_names_the_groups_awaited_after_all_members_exit() -> None:
    driver = trio()
    for name in "abc":
        driver.exit_seen(name)
    driver.until(lambda: driver.logged("waiting for a, b, c to restart"), 5_000)
