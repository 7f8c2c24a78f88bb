"""A group that has finished leaves although the Lighthouse has just put it into another quorum."""

from __future__ import annotations

import pytest
from step_driver import Driver

from lighthouse.common.messages import Head, Member, Process, Quorum, QuorumRequest
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.protocol.effects import Effect, SendToLighthouse, Tell
from torchft_plus.core.manager.protocol.step_core import GroupInfo, StepCore
from torchft_plus.pb import peer_pb2 as pb

ME, OTHER = Process("a", "1"), Process("b", "1")
START = Head(0, 0, "digest")


def requests(effects: list[Effect]) -> list[QuorumRequest]:
    return [
        e.message for e in effects if isinstance(e, SendToLighthouse) and isinstance(e.message, QuorumRequest)
    ]


def commands(effects: list[Effect]) -> list[str]:
    return [str(e.command.WhichOneof("body")) for e in effects if isinstance(e, Tell)]


def quorum(number: int, *members: Process) -> Quorum:
    return Quorum(number, tuple(Member(process, "127.0.0.1:1", True) for process in members), START)


def core_in(number: int) -> StepCore:
    core = StepCore(GroupInfo(ME, "job", "127.0.0.1:1", 1), Timeouts(), START)
    core.start()
    core.form(quorum(number, ME, OTHER), 0)
    return core


def test_an_idle_group_leaves_immediately() -> None:
    (request,) = requests(core_in(1).leave_wanted(idle=True))
    assert request.leaving and request.position.fenced_id == 1


def test_a_leave_request_that_crosses_a_new_quorum_is_repeated() -> None:
    core = core_in(1)
    core.revoke(1, now=True, reason="b wants to leave")
    core.leave_wanted(idle=True)
    (request,) = requests(core.form(quorum(2, ME), 0))
    assert request.leaving and request.position.fenced_id == 2
    assert not core.in_force()


def test_an_idle_leaver_is_not_kept_in_quorums_forever() -> None:
    core = core_in(1)
    core.leave_wanted(idle=True)
    core.form(quorum(2, ME, OTHER), 0)
    assert "left" in commands(core.form(quorum(3, ME, OTHER), 0))
    assert core.ended is not None


def test_a_training_group_leaves_only_at_the_step_boundary() -> None:
    core = core_in(1)
    assert requests(core.leave_wanted(idle=False)) == []
    assert core.in_force()


def test_a_signal_that_crosses_a_quorum_of_one_is_not_forgotten() -> None:
    core = core_in(1)
    core.revoke(1, now=True, reason="b wants to leave")
    core.leave_wanted(idle=False)
    core.form(quorum(2, ME), 0)
    attempt = pb.Attempt(quorum_id=2, step=1)
    core.rank_posted(0, pb.RankPosted(attempt=attempt, finite=True, weight=1.0), 0)
    (request,) = requests(core.rank_done(0, pb.RankDone(attempt=attempt), 0))
    assert request.leaving and request.position.fenced_id == 2


@pytest.mark.parametrize("members", ["a", "ab", "aB"])
@pytest.mark.parametrize("signal_at", range(3))
def test_a_group_can_leave_an_undersized_quorum_whenever_the_signal_arrives(
    members: str, signal_at: int
) -> None:
    group = Driver("abc", min_replica_size=3)
    events = [group.stop, lambda: group.adopt(99, members)]
    events.insert(signal_at, lambda: group.leave_wanted(idle=False))
    for event in events:
        event()
    for now_ms in range(0, 700, 100):
        group.tick(now_ms)
    assert group.core.ended == "asked to leave while waiting for other groups"
