"""The step core of a semi-synchronous run: what happens between two syncs."""

from __future__ import annotations

from typing import Any, cast

import pytest

from lighthouse.common.messages import Head, Member, Process, Quorum, QuorumRequest
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.control.mailbox import Mailbox
from torchft_plus.core.manager.protocol.control_blocks import from_head
from torchft_plus.core.manager.protocol.effects import Effect, SendToLighthouse, Tell
from torchft_plus.core.manager.protocol.step_core import GroupInfo, StepCore
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.manager.training.step_loop import StepLoop
from torchft_plus.core.reduce.recorded import RecordedOperations
from torchft_plus.pb import peer_pb2 as pb

ME = Process("a", "1")
BASE = Head(3, 5)


def core_in_quorum(in_sync: bool = True, windowed: bool = True, ranks: int = 1) -> StepCore:
    """Return a core in quorum 7 with base step 3, together with the in-sync member "b"."""
    core = StepCore(
        GroupInfo(ME, "job", "here:1", ranks, windowed=windowed),
        Timeouts(60_000, 60_000),
        BASE if in_sync else Head(0, 0, "start"),
    )
    core.start()
    members = (Member(Process("b", "1"), "there:1", True), Member(ME, "here:1", in_sync))
    core.form(Quorum(7, members, BASE), 0)
    core.mesh_ready(7, {0: pb.PeerHello(), 1: pb.PeerHello()}, "")
    return core


def requests(effects: list[Effect]) -> int:
    return sum(isinstance(e, SendToLighthouse) and isinstance(e.message, QuorumRequest) for e in effects)


def commands(effects: list[Effect], body: str) -> list[pb.Command]:
    return [e.command for e in effects if isinstance(e, Tell) and e.command.WhichOneof("body") == body]


def boundary(core: StepCore, visit: int, fetched: bool, rank: int = 0) -> list[bool]:
    report = pb.RankBoundary(fetched=fetched, epoch=1, step=BASE.step, patient=True, visit=visit)
    return [command.boundary.replay for command in commands(core.rank_boundary(rank, report), "boundary")]


def peer_posts(core: StepCore, rank: int = 0, now_ms: int = 0) -> list[Effect]:
    block = pb.ControlBlock(quorum_id=7, step=4, head=from_head(BASE), finite=True, weight=1.0)
    return core.peer_frame(7, rank, pb.PeerFrame(block=block), now_ms)


def test_a_change_of_membership_does_not_wait_for_the_end_of_a_window() -> None:
    assert requests(core_in_quorum().revoke(7, False, "c wants to join")) == 1


def test_a_change_of_membership_waits_for_a_sync_in_progress() -> None:
    core = core_in_quorum()
    core.rank_posted(0, pb.RankPosted(attempt=pb.Attempt(quorum_id=7, step=4), finite=True, weight=1.0), 0)
    assert requests(core.revoke(7, False, "c wants to join")) == 0


def test_a_change_of_membership_waits_for_the_boundary_if_every_step_is_a_sync() -> None:
    assert requests(core_in_quorum(windowed=False).revoke(7, False, "c wants to join")) == 0


def test_a_patient_joiner_waits_until_its_state_has_arrived() -> None:
    core = core_in_quorum(in_sync=False)
    assert boundary(core, 1, fetched=False) == []
    assert boundary(core, 1, fetched=True) == [True] and core.in_sync


def test_a_patient_joiner_takes_part_when_the_others_reach_their_sync() -> None:
    core = core_in_quorum(in_sync=False)
    assert boundary(core, 1, fetched=False) == []
    assert [command.boundary.replay for command in commands(peer_posts(core), "boundary")] == [False]


@pytest.mark.parametrize("fails", [False, True])
def test_a_rank_that_needs_the_whole_state_blocks_its_group(fails: bool) -> None:
    """The other ranks wait too. A failed fetch releases all of them."""
    core = core_in_quorum(in_sync=False, windowed=False, ranks=2)

    def at(rank: int, fetched: bool, whole: bool) -> list[bool]:
        report = pb.RankBoundary(fetched=fetched, epoch=1, step=BASE.step, visit=1, whole=whole)
        return [command.boundary.replay for command in commands(core.rank_boundary(rank, report), "boundary")]

    peer_posts(core)
    assert at(0, fetched=False, whole=False) == []
    if fails:
        core.rank_fetch_failed(0, pb.RankFetchFailed(epoch=1, reason="no donor"))
        assert at(1, fetched=True, whole=True) == [False]
    else:
        assert at(1, fetched=True, whole=True) == [], "rank 0 has none yet"
        assert at(0, fetched=True, whole=False) == [True] and core.in_sync


def test_a_report_that_crosses_the_answer_is_not_taken_for_the_next_boundary() -> None:
    """Found by the simulator: the leader considered the group in sync while its ranks stayed behind forever."""
    core = core_in_quorum(in_sync=False)
    boundary(core, 1, fetched=False)
    peer_posts(core)
    assert boundary(core, 1, fetched=True) == [] and not core.in_sync
    assert boundary(core, 2, fetched=True) == [True]


def test_all_ranks_of_a_group_end_a_window_after_the_same_inner_step() -> None:
    core = core_in_quorum(ranks=2)
    assert commands(core.rank_poll(0, pb.RankPoll(count=1), 0), "poll") == []
    assert [w.poll.due for w in commands(core.rank_poll(1, pb.RankPoll(count=1), 0), "poll")] == [False]
    core.rank_poll(0, pb.RankPoll(count=2), 0)
    peer_posts(core)
    assert [w.poll.due for w in commands(core.rank_poll(1, pb.RankPoll(count=2), 0), "poll")] == [True]


def test_a_window_ends_for_all_ranks_when_one_wants_it() -> None:
    core = core_in_quorum(ranks=2)
    core.rank_poll(0, pb.RankPoll(count=1, ready=True), 0)
    assert [w.poll.due for w in commands(core.rank_poll(1, pb.RankPoll(count=1), 0), "poll")] == [True]


def test_a_minimum_quorum_waits_for_the_grace_before_ending_the_windows_of_others() -> None:
    core = core_in_quorum()

    def due(now_ms: int) -> bool:
        poll = pb.RankPoll(count=now_ms, least_peers=2, grace_ms=100)
        return commands(core.rank_poll(0, poll, now_ms), "poll")[0].poll.due

    peer_posts(core, rank=0, now_ms=10)
    assert not due(1_000)
    peer_posts(core, rank=2, now_ms=1_010)
    peer_posts(core, rank=2, now_ms=1_050)  # the same peer again
    assert not due(1_109)
    assert due(1_110)


def asked_to_leave(sync_in_ms: int) -> StepCore:
    """The grace time is 15 s."""
    core = core_in_quorum()
    core.rank_configured(0, pb.RankConfigured(quorum_id=7))
    core.expect_sync(sync_in_ms, 0)
    core.leave_wanted(idle=False)
    return core


def quorum_ends_ms(core: StepCore, start_ms: int = 0) -> int | None:
    for now_ms in range(start_ms, 14_000, 50):
        core.tick(now_ms)
        if not core.in_force():
            return now_ms
    return None


@pytest.mark.parametrize(("sync_in_ms", "at_ms"), [(7_501, 0), (7_500, 11_300)])
def test_a_leaver_gives_its_window_up_at_once_or_only_when_the_time_runs_out(sync_in_ms, at_ms):
    assert quorum_ends_ms(asked_to_leave(sync_in_ms)) == at_ms


@pytest.mark.parametrize(("sync_in_ms", "at_ms"), [(10_000, 11_300), (11_000, 1_000)])
def test_a_leaver_keeps_to_its_window_unless_the_sync_will_be_too_late(sync_in_ms, at_ms):
    core = asked_to_leave(7_000)
    core.tick(0)
    core.expect_sync(sync_in_ms, 1_000)
    assert quorum_ends_ms(core, 1_000) == at_ms


def test_a_leaver_waits_at_the_sync_for_slower_groups_but_keeps_time_to_save():
    core = asked_to_leave(60_000)
    core.rank_posted(0, pb.RankPosted(attempt=pb.Attempt(quorum_id=7, step=4), finite=True, weight=1.0), 0)
    assert quorum_ends_ms(core) == 11_700
    assert core.ended


def test_a_leaver_gives_its_window_up_when_another_group_does():
    core = asked_to_leave(5_000)
    core.peer_frame(7, 0, pb.PeerFrame(fenced=pb.PeerFenced(quorum_id=7)), 0)
    for now_ms in range(0, 500, 100):
        core.tick(now_ms)
    assert core.ended


def test_the_last_holder_stays_for_a_joiner_although_it_has_given_its_window_up():
    core = asked_to_leave(60_000)
    assert requests(core.tick(0)) == 1
    core.form(Quorum(8, (Member(ME, "here:1", True), Member(Process("b", "2"), "there:1", False)), BASE), 0)
    assert quorum_ends_ms(core) is None


class SilentAgent:
    """Accepts reports. The other ranks of its group never respond."""

    alive, lost = True, ""

    def report(self, frame: pb.RankFrame) -> None: ...


def test_a_poll_between_inner_steps_times_out() -> None:
    nobody = cast(Any, None)
    recorded = RecordedOperations()
    loop = StepLoop(
        cast(Any, SilentAgent()), Mailbox(), nobody, nobody, nobody, nobody, recorded, nobody, nobody
    )
    with pytest.raises(ManagerError, match="inner step 3 within 50 ms"):
        loop.poll(pb.RankPoll(count=3), timeout_ms=50)
