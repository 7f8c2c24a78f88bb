"""What a leader decides when scripts read results before the vote: pure core, no clock."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from lighthouse.common.messages import WAITING_PHASES, Head, Member, Process, Progress, Quorum
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.protocol.control_blocks import from_head
from torchft_plus.core.manager.protocol.effects import Effect, Emit, SendPeers, Tell
from torchft_plus.core.manager.protocol.step_core import GroupInfo, StepCore
from torchft_plus.pb import peer_pb2 as pb

START = Head(0, 0, "digest")
NAMES = ("a", "b", "c")


def core_of(rank: int = 0, ranks: int = 1, **weights: float) -> StepCore:
    """A leader in a quorum of three."""
    core = StepCore(
        GroupInfo(Process(NAMES[rank], "1"), "job", "here:1", ranks, busy_timeout_ms=5_000),
        Timeouts(1_000, 60_000),
        START,
    )
    core.start()
    core.form(Quorum(7, tuple(Member(Process(n, "1"), "there:1", True) for n in NAMES), START), 0)
    hellos: Mapping[int, pb.PeerHello] = {
        i: pb.PeerHello(weight=weights.get(name, 1.0)) for i, name in enumerate(NAMES)
    }
    core.mesh_ready(7, hellos, "")
    for one in range(ranks):
        core.rank_configured(one, pb.RankConfigured(quorum_id=7))
    return core


def attempt(round_: int = 0) -> pb.Attempt:
    return pb.Attempt(quorum_id=7, step=1, round=round_)


def posted(core: StepCore, rank: int = 0, round_: int = 0, now_ms: int = 0, **fields: object) -> list[Effect]:
    report = pb.RankPosted(attempt=attempt(round_), **{"finite": True, "weight": 1.0, **fields})
    effects = core.rank_posted(rank, report, now_ms)
    return effects + core.rank_done(rank, pb.RankDone(attempt=attempt(round_), peer_rank=-1), now_ms)


def block(core: StepCore, peer: int, round_: int = 0, **fields: object) -> list[Effect]:
    said = pb.ControlBlock(
        quorum_id=7, step=1, round=round_, head=from_head(START), **{"finite": True, "weight": 1.0, **fields}
    )
    return core.peer_frame(7, peer, pb.PeerFrame(block=said), 0)


def yes(core: StepCore, peer: int, round_: int = 0) -> list[Effect]:
    return core.peer_frame(7, peer, pb.PeerFrame(vote=pb.PeerVote(quorum_id=7, step=1, round=round_)), 0)


def told(effects: list[Effect], body: str) -> list[pb.Command]:
    return [e.command for e in effects if isinstance(e, Tell) and e.command.WhichOneof("body") == body]


def emitted(effects: list[Effect], kind: str) -> list[Mapping[str, object]]:
    return [e.fields for e in effects if isinstance(e, Emit) and e.kind == kind]


def sent(effects: list[Effect], body: str) -> list[pb.PeerFrame]:
    return [e.frame for e in effects if isinstance(e, SendPeers) and e.frame.WhichOneof("body") == body]


@pytest.mark.parametrize("weight", [1.0, 0.0])
def test_all_groups_skip_a_step_if_any_script_read_a_replaced_result(weight: float) -> None:
    """This includes a joiner's script, because the joiner records what it copied."""
    core = core_of()
    posted(core)
    block(core, 1, replaced=True, weight=weight)
    block(core, 2)
    yes(core, 1)
    effects = yes(core, 2)
    (command,) = told(effects, "commit")
    assert command.commit.skip and command.commit.replaced and command.commit.head.step == 1
    (skip,) = emitted(effects, "skip")
    assert "had already read was redone" in str(skip["reason"])


def test_a_group_reports_a_replaced_result_if_any_of_its_ranks_does() -> None:
    core = core_of(ranks=2)
    posted(core, 0)
    (frame,) = sent(posted(core, 1, replaced=True), "block")
    assert frame.block.replaced and frame.block.weight == 1


def test_an_ordinary_skip_is_not_marked_as_replaced() -> None:
    core = core_of()
    posted(core, finite=False, weight=0.0)
    for peer in (1, 2):
        block(core, peer, weight=0.0)
    effects = yes(core, 1) + yes(core, 2)
    (command,) = told(effects, "commit")
    assert command.commit.skip and not command.commit.replaced
    assert emitted(effects, "skip") == [{"step": 1, "reason": "no group's gradients were finite"}]


def test_reposts_count_as_retries() -> None:
    core = core_of(ranks=2)
    posted(core, 0, reposts=1)
    posted(core, 1, reposts=2)
    for peer in (1, 2):
        block(core, peer)
    effects = yes(core, 1) + yes(core, 2)
    (command,) = told(effects, "commit")
    assert command.commit.retries == 2 and emitted(effects, "commit")[0]["retries"] == 2


@pytest.mark.parametrize("abstains", [False, True])
def test_a_stale_round_keeps_shown_results_unless_a_group_abstains(abstains: bool) -> None:
    core = core_of()
    posted(core, stale=True)
    block(core, 1, abstains=abstains, stale=abstains, weight=0.0 if abstains else 1.0)
    (command,) = told(block(core, 2), "retry")
    assert command.retry.keep_recorded is not abstains and not command.retry.abstains


def test_a_groups_abstention_is_sent_to_its_peers() -> None:
    core = core_of()
    (frame,) = sent(posted(core, abstains=True, stale=True), "block")
    assert frame.block.abstains and frame.block.stale and frame.block.weight == 0
    block(core, 1)
    (command,) = told(block(core, 2), "retry")
    assert command.retry.abstains and not command.retry.keep_recorded


# --- joins while a script is blocked ----------------------------------------------------------------------------------


def pins(effects: list[Effect]) -> list[tuple[int, int, bool, int]]:
    commands = [command.pin for command in told(effects, "pin")]
    return [(pin.head.step, pin.head.quorum_id, pin.on, pin.readers) for pin in commands]


def test_the_base_of_the_next_quorum_is_pinned_from_its_boundary() -> None:
    core = core_of()
    assert pins(core.revoke(7, now=False, reason="replica_3 wants to join")) == [(1, 7, True, 0)]
    assert pins(core.revoke(7, now=False, reason="replica_4 wants to join")) == []
    changed = core.form(Quorum(8, tuple(Member(Process(n, "1"), "there:1", True) for n in NAMES), START), 0)
    assert pins(changed) == [(1, 7, False, 0)], "nobody joins, at another base"


def test_an_immediate_revocation_pins_no_version() -> None:
    assert pins(core_of().revoke(7, now=True, reason="replica_1 is lost")) == []


# --- a script that waits for a result ---------------------------------------------------------------------------------


def waits(core: StepCore, ended: int, rank: int = 0, now_ms: int = 0, over: bool = False) -> list[Effect]:
    report = pb.RankWaiting(attempt=attempt(), operations=ended, over=over)
    return core.rank_waiting(rank, report, now_ms)


def peer_waits(core: StepCore, peer: int, ended: int, group_rank: int = 0) -> None:
    waiting = pb.PeerWaiting(quorum_id=7, step=1, operations=ended, group_rank=group_rank)
    core.peer_frame(7, peer, pb.PeerFrame(waiting=waiting), 0)


def named(core: StepCore, now_ms: int) -> object:
    faults = emitted(core.tick(now_ms), "fault")
    return faults[0]["peer"] if faults else "no fault"


def test_a_peer_that_blocks_a_waiting_script_is_named_at_the_step_deadline() -> None:
    core = core_of()
    assert core.deadline_ms() is None
    (frame,) = sent(waits(core, 3, now_ms=100), "waiting")
    assert (frame.waiting.operations, frame.waiting.group_rank, frame.waiting.step) == (3, 0, 1)
    assert core.deadline_ms() == 1_100
    peer_waits(core, 1, 3)
    assert named(core, 1_099) == "no fault"
    assert named(core, 1_100) == "c"


def test_a_peer_waiting_for_an_earlier_result_or_on_another_communicator_can_be_blamed() -> None:
    core = core_of(ranks=2)
    waits(core, 3, rank=1)
    peer_waits(core, 1, 2, group_rank=1)
    peer_waits(core, 2, 3, group_rank=1)
    peer_waits(core, 1, 3, group_rank=0)
    assert named(core, 1_000) == "b"


def test_no_peer_is_blamed_if_all_wait_for_the_same_result() -> None:
    core = core_of()
    waits(core, 3)
    peer_waits(core, 1, 3)
    block(core, 2)
    assert named(core, 1_000) is None


def test_a_finished_wait_clears_the_deadline_and_a_repeated_one_does_not_extend_it() -> None:
    core = core_of()
    waits(core, 3, now_ms=100)
    assert not waits(core, 3, now_ms=900) and core.deadline_ms() == 1_100
    waits(core, 4, now_ms=900)
    assert core.deadline_ms() == 1_900
    waits(core, 0, over=True)
    assert core.deadline_ms() is None
    assert named(core, 5_000) == "no fault"


def test_a_waiting_script_is_not_reported_as_stalled() -> None:
    """Profile shown, seed 2: an in-sync group whose communicator had broken was evicted as overdue, and never readmitted."""
    core, computing = core_of(), Progress(3, "compute", 10)
    assert core.progress_from(computing) == computing
    core.revoke(7, now=True, reason="b is lost")
    waits(core, 0)  # also without a quorum
    waiting = core.progress_from(computing)
    assert waiting.phase in WAITING_PHASES and waiting.counter > computing.counter
    waits(core, 0, over=True)
    moved = core.progress_from(computing)
    assert moved.phase == "compute" and moved.counter > waiting.counter, "it moves again"


# --- the scale of contributions ----------------------------------------------------------------------------------------


def test_the_initial_scale_follows_the_largest_weight_in_the_hellos() -> None:
    core = StepCore(GroupInfo(Process("a", "1"), "job", "here:1", 1), Timeouts(1_000, 60_000), START)
    core.start()
    core.form(Quorum(7, tuple(Member(Process(n, "1"), "there:1", True) for n in NAMES), START), 0)
    hellos = {0: pb.PeerHello(weight=1.0), 1: pb.PeerHello(weight=4096.0), 2: pb.PeerHello()}
    (command,) = told(core.mesh_ready(7, hellos, ""), "configure")
    assert command.configure.scale_exponent == 12


def test_a_weight_above_the_scale_repeats_the_round_once_with_a_larger_scale() -> None:
    core = core_of()
    posted(core)
    block(core, 1, weight=1000.0)
    (command,) = told(block(core, 2), "retry")
    assert command.retry.scale_exponent == 11 and command.retry.keep_recorded
    posted(core, round_=1)
    block(core, 1, round_=1, weight=1000.0)
    block(core, 2, round_=1)
    yes(core, 1, 1)
    assert told(yes(core, 2, 1), "commit")


def test_weights_far_below_the_scale_lower_it() -> None:
    core = core_of(b=1e9)
    posted(core)
    block(core, 1)
    (command,) = told(block(core, 2), "retry")
    assert command.retry.scale_exponent == 1
