"""How a group adopts a quorum, fences it, and ends (rules M4, M5)."""

from __future__ import annotations

import pytest
from step_driver import BASE, FAULT, FENCE, LATER, NEXT, TIMEOUTS, Driver

from lighthouse.common.messages import (
    MUST_RELOAD,
    Fault,
    Head,
    Hello,
    LinkTestInfo,
    Position,
    Progress,
    QuorumRequest,
)
from torchft_plus.core.manager.protocol.control_blocks import from_head
from torchft_plus.pb import peer_pb2 as pb


def test_a_new_stream_gets_the_full_state_and_any_open_request() -> None:
    a, position = Driver(""), Position(0, BASE, None, True, None, Progress())
    first_hello = Hello(position, "here:1", 1, None, link_tests=LinkTestInfo(1, a.core.group.busy_timeout_ms))
    assert a.core.greet() == [first_hello]
    assert (a.core.adopted, a.core.ended, a.core.deadline_ms()) == (None, None, None)
    assert a.start().of == {"QuorumRequest": QuorumRequest(position)}
    assert a.core.greet() == [first_hello, QuorumRequest(position)]
    a.adopt(1)
    assert a.disk_saved(BASE) == []
    a.core.progress = Progress(3, "compute", 8)
    (hello,) = a.core.greet()
    assert (hello.quorum.id, hello.position.disk_head, hello.position.progress.counter) == (1, BASE, 8)


def test_a_quorum_is_adopted_connected_and_configured() -> None:
    a = Driver("")
    assert a.adopt(7, "baC") == ["log quorum", "pin", "ConnectMesh"]
    assert a.tells("adopted quorum 7 of 3 as rank 1")
    assert a.connect().of == {
        "configure": pb.ConfigureCommand(
            quorum_id=7,
            replica_rank=1,
            replica_world_size=3,
            members=["b", "a", "c"],
            contributors=2,
            base=from_head(BASE),
            build_ms=TIMEOUTS.configure_ms,
        )
    }


def test_only_a_newer_quorum_with_this_process_is_adopted() -> None:
    a = Driver()
    assert a.adopt(7) == a.adopt(8, "bc") == []
    assert a.adopt(8) == ["fenced", "abort", "log quorum", "ConnectMesh"]
    assert a.revoke(10, False, "unseen") == ["log revoked", *FENCE]
    assert a.adopt(10) == [] and a.tells("fenced at 10: revoked: unseen")
    a.retired("replaced", left=False)
    assert a.adopt(11) == []


def test_a_repeated_revocation_repeats_the_request_and_an_older_one_stops_nothing() -> None:
    a = Driver()
    a.stop()
    assert a.stop() == ["QuorumRequest"]
    a.adopt(9)
    assert a.revoke(7, True, "") == []
    assert "abort" not in a.revoke(8, True, "") and a.core.in_force()


def test_a_non_urgent_revocation_waits_for_the_boundary() -> None:
    a = Driver()
    assert a.stop(now=False) == ["log revoked", "pin"]
    did = a.step()
    assert did == ["commit", "log commit", *FENCE] and not did.of["commit"].leaving
    a.adopt(8)
    assert a.step() == ["commit", "log commit"]


def test_an_undersized_quorum_builds_no_mesh_and_is_fenced_immediately_on_revocation() -> None:
    a = Driver("", min_replica_size=2)
    assert a.adopt(7, "a") == ["log quorum"] and a.core.deadline_ms() is None
    assert a.stop(now=False) == ["log revoked", *FENCE]
    assert "ConnectMesh" in a.adopt(8, "ab")
    assert "ConnectMesh" in Driver("").adopt(7, "a")


@pytest.mark.parametrize("newer", [False, True])
def test_events_of_a_quorum_that_is_not_in_force_are_ignored(newer: bool) -> None:
    a = Driver()
    old = a.at
    a.adopt(8) if newer else a.stop()
    assert a.mesh_ready(7, {}, "") == a.mesh_failed(7, "late", 1) == []
    assert a.rank_configured(0, pb.RankConfigured(quorum_id=7, failure="late")) == []
    assert a.post(attempt=old) == a.done(attempt=old, failure="late") == a.wait(attempt=old) == []
    assert a.peer_frame(7, 1, pb.PeerFrame(fenced={}), 0) == a.peer_lost(7, 1, "closed") == []


def test_communicators_have_a_deadline_that_names_the_missing_ranks() -> None:
    a = Driver("", ranks=2)
    a.now_ms = 50
    a.adopt(7)
    a.connect()
    a.rank_configured(0, pb.RankConfigured(quorum_id=7))
    due_ms = a.core.deadline_ms()
    assert due_ms == 50 + TIMEOUTS.configure_ms and a.tick(due_ms - 1) == []
    a.wait()
    assert a.core.deadline_ms() == due_ms
    assert a.tick(due_ms).of["Fault"] == Fault(
        7,
        None,
        "ranks [1] did not build their communicators within 3000 ms (build_timeout_ms);"
        " the next attempt may take 6000 ms",
        in_communicator=True,
        may_be_slow=True,
    )
    assert a.core.deadline_ms() is None and a.tick(10**6) == []


@pytest.mark.parametrize(("peer_rank", "blamed"), [(-1, None), (0, "b"), (2, "c"), (3, None)])
def test_every_failure_is_reported_with_its_suspect_and_fences(peer_rank: int, blamed: str | None) -> None:
    broken, building = pb.RankConfigured(quorum_id=7, failure="x", peer_rank=peer_rank), Driver("")
    building.adopt(7, "bac")
    for reason, did in {
        "could not connect the groups' leaders: x": Driver("bac").mesh_failed(7, "x", peer_rank),
        "rank 0 could not build its communicator: x": building.rank_configured(0, broken),
        "rank 0 has lost its communicator: x": Driver("bac").rank_configured(0, broken),
        "reduction on rank 0: x": Driver("bac").done(failure="x", peer_rank=peer_rank),
    }.items():
        assert did == FAULT and did.of["Fault"] == Fault(
            7, blamed, reason, in_communicator="leaders" not in reason
        )
    assert not building.core.in_force()


def test_a_death_after_the_fence_is_reported_once() -> None:
    a = Driver()
    a.stop()
    assert a.peer_lost(7, 1, "reset").of == {"Fault": Fault(7, "b", "its connection broke: reset")}
    assert a.peer_lost(7, 1, "reset") == []


@pytest.mark.parametrize(("members", "ends"), [("ab", False), ("ba", True), ("Ba", False), ("Ab", True)])
def test_on_a_layout_mismatch_the_holder_stays_or_else_the_first_member(members: str, ends: bool) -> None:
    a = Driver("")
    a.adopt(7, members)
    did = a.connect(b="other")
    assert did == (["fenced", "abort", "log fatal", "fatal"] if ends else FAULT)
    assert not ends or did.of["fatal"].status == 0


@pytest.mark.parametrize("how", ["left", "fatal"])
def test_a_retired_process_ends_once(how: str) -> None:
    a = Driver()
    did = a.retired("why", left=how == "left")
    assert did == ["fenced", "abort", how, f"log {how}"] and (how == "left" or did.of[how].status == 0)
    assert a.retired("again", left=False) == [] and a.core.ended == "why" and a.tells("ended: why")


def test_a_process_that_is_removed_after_a_total_loss_exits_without_an_error() -> None:
    did = Driver().retired(MUST_RELOAD, left=False)
    assert did == ["fenced", "abort", "log fatal", "fatal"] and did.of["fatal"].status == 75


def test_the_base_repeats_the_step_in_flight() -> None:
    a = Driver()
    a.adopt(8)
    a.reduce()
    a.adopt(9)
    assert a.core.voted is None
    a.post()
    assert a.done() == [], "the peer's block was one of quorum 8"
    a.block(1)
    assert [a.yes(1).of["commit"].retries, a.step().of["commit"].retries] == [1, 0]


def test_the_base_commits_the_step_in_flight() -> None:
    a = Driver()
    a.reduce()
    a.stop()
    assert a.yes(1) == []
    assert a.adopt(8, "ba", NEXT) == ["commit", "log commit", "log quorum", "ConnectMesh"]
    assert a.core.head == NEXT and a.core.in_sync and a.tells("rolls step 4 forward")


@pytest.mark.parametrize("base", [LATER, Head(4, 6), Head(3, 6)])
def test_the_base_refuses_the_step_in_flight(base: Head) -> None:
    a = Driver()
    a.post()
    a.adopt(8)
    a.reduce()
    a.stop()
    assert a.adopt(9, "bA", base) == ["log refused", "join", "log catching_up", "log quorum", "ConnectMesh"]
    assert a.core.head == base and a.tells(f"joins at step {base.step}")
    assert a.step().of["commit"].retries == 0


@pytest.mark.parametrize(
    ("before", "after", "base", "ends"),
    [
        ("bA", "a", BASE, True),
        ("bA", "bA", LATER, True),
        ("bA", "bA", BASE, False),
        ("ba", "bA", LATER, False),
    ],
)
def test_after_a_total_loss_a_joiner_continues_only_with_a_donor_at_its_head(
    before: str, after: str, base: Head, ends: bool
) -> None:
    did = Driver(before).adopt(8, after, base, reload=True)
    assert ("fatal" in did, "log quorum" in did) == (ends, not ends)
