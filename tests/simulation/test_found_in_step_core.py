"""Step core and shell defects that the simulator found, each reduced to the shortest schedule that reproduces it."""

from __future__ import annotations

from collections.abc import Mapping

from scripted import Scripted

from lighthouse.common.messages import Head, Member, Process, Quorum, QuorumRequest, Vote
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.protocol.control_blocks import from_head
from torchft_plus.core.manager.protocol.effects import Effect, SendPeers, SendToLighthouse, Tell
from torchft_plus.core.manager.protocol.step_core import GroupInfo, StepCore
from torchft_plus.pb import peer_pb2 as pb

ME = Process("a", "1")
START = Head(0, 0, "digest")
NO_HELLOS: Mapping[int, pb.PeerHello] = {0: pb.PeerHello(), 1: pb.PeerHello()}


def make_core(ranks: int = 1, outage_limit_ms: int = 60_000) -> StepCore:
    core = StepCore(GroupInfo(ME, "job", "here:1", ranks), Timeouts(60_000, outage_limit_ms), START)
    core.start()
    return core


def quorum(number: int, base: Head, **contributor: bool) -> Quorum:
    members = tuple(Member(Process(name, "1"), "there:1", in_sync) for name, in_sync in contributor.items())
    return Quorum(number, members, base)


def attempt(number: int, step: int, round_: int = 0) -> pb.Attempt:
    return pb.Attempt(quorum_id=number, step=step, round=round_)


def post(
    core: StepCore, number: int, step: int, rank: int = 0, round_: int = 0, **fields: object
) -> list[Effect]:
    report = pb.RankPosted(attempt=attempt(number, step, round_), finite=True, **{"weight": 1.0, **fields})
    return core.rank_posted(rank, report, 0)


def done(core: StepCore, number: int, step: int, rank: int = 0, now_ms: int = 0) -> list[Effect]:
    return core.rank_done(rank, pb.RankDone(attempt=attempt(number, step), peer_rank=-1), now_ms)


def block_of(
    core: StepCore, number: int, step: int, rank: int, head: Head = START, **fields: object
) -> list[Effect]:
    block = pb.ControlBlock(
        quorum_id=number, step=step, head=from_head(head), finite=True, **{"weight": 1.0, **fields}
    )
    return core.peer_frame(number, rank, pb.PeerFrame(block=block), 0)


def yes_of(core: StepCore, number: int, step: int, rank: int, now_ms: int = 0) -> list[Effect]:
    return core.peer_frame(number, rank, pb.PeerFrame(vote=pb.PeerVote(quorum_id=number, step=step)), now_ms)


def requests(effects: list[Effect]) -> list[QuorumRequest]:
    return [
        e.message for e in effects if isinstance(e, SendToLighthouse) and isinstance(e.message, QuorumRequest)
    ]


def commands(effects: list[Effect], body: str) -> list[pb.Command]:
    return [e.command for e in effects if isinstance(e, Tell) and e.command.WhichOneof("body") == body]


def blocks(effects: list[Effect]) -> list[pb.ControlBlock]:
    return [
        e.frame.block for e in effects if isinstance(e, SendPeers) and e.frame.WhichOneof("body") == "block"
    ]


def test_one_ranks_abstention_applies_to_its_whole_group() -> None:
    """Seed 92: rank 1 posted zeros, ranks 0 and 2 their gradients; the group counted as a contributor."""
    core = make_core(ranks=2)
    core.form(quorum(1, START, a=True, b=True), 0)
    core.mesh_ready(1, NO_HELLOS, "")
    post(core, 1, 1, rank=0)
    (first,) = blocks(post(core, 1, 1, rank=1, abstains=True))
    assert first.stale and first.weight == 0
    done(core, 1, 1, rank=0)
    done(core, 1, 1, rank=1)
    (retry,) = commands(block_of(core, 1, 1, 1), "retry")
    assert retry.retry.abstains, "every rank has to post zeros now"
    post(core, 1, 1, rank=0, round_=1, weight=0.0, abstains=True)
    (second,) = blocks(post(core, 1, 1, rank=1, round_=1, weight=0.0, abstains=True))
    assert not second.stale and second.weight == 0


def vote(core: StepCore, number: int, step: int, base: Head = START) -> None:
    post(core, number, step)
    done(core, number, step)
    block_of(core, number, step, 1, base)
    assert core.voted == Vote(step, number)


def test_a_vote_read_after_the_outage_limit_commits_nothing() -> None:
    """Profile outage: the others had been declared gone meanwhile, and training continued from an older state."""
    core = make_core(outage_limit_ms=60_000)
    core.last_heard_ms = 0
    core.form(quorum(1, START, a=True, b=True), 0)
    vote(core, 1, 1)
    assert not commands(yes_of(core, 1, 1, 1, now_ms=60_001), "commit")
    assert core.head == START and core.voted == Vote(1, 1)
    core.last_heard_ms = 70_000
    assert commands(core.heard(70_000), "commit"), "the quorum is still in force: the Lighthouse has answered"


def joiner() -> StepCore:
    core = make_core()
    core.form(quorum(2, Head(5, 1), b=True, a=False), 0)
    assert not core.in_sync
    return core


def test_a_joiner_that_becomes_in_sync_updates_its_open_request() -> None:
    """Seed 3015: a total loss was declared although a joiner had caught up after its request."""
    core = joiner()
    (request,) = requests(core.revoke(2, now=True, reason="b is lost"))
    assert not request.position.in_sync
    (request,) = requests(core.rank_boundary(0, pb.RankBoundary(fetched=True, epoch=1, step=5, visit=1)))
    assert request.position.in_sync and request.position.fenced_id == 2


def test_a_completed_checkpoint_updates_the_open_request() -> None:
    core = make_core()
    (request,) = requests(core.disk_saved(Head(3, 1)))
    assert request.position.disk_head == Head(3, 1)


def test_a_failed_fetch_does_not_end_the_quorum() -> None:
    """Seed 53, crash: each failed fetch revoked the quorum, which got an in-sync group evicted."""
    core = joiner()
    core.mesh_ready(2, NO_HELLOS, "")
    assert requests(core.rank_fetch_failed(0, pb.RankFetchFailed(epoch=1, reason="no donor"))) == []
    assert core.in_force()
    (block,) = blocks(post(core, 2, 6, weight=0.0))
    assert block.fetch_failed and not block.change_wanted, "it starts over at the next head, in this quorum"


def test_a_failed_fetch_is_not_forgotten_when_the_step_is_rolled_forward() -> None:
    """Seed 20721, network: the joiner committed the base from its vote, then waited forever for a failed fetch."""
    core = make_core()
    core.form(quorum(2, Head(5, 1), b=True, a=False), 0)
    post(core, 2, 6, weight=0.0)
    done(core, 2, 6)
    block_of(core, 2, 6, 0, Head(5, 1))
    assert core.voted == Vote(6, 2)
    core.rank_fetch_failed(0, pb.RankFetchFailed(epoch=1, reason="no donor"))
    core.revoke(2, now=True, reason="c is lost")
    (join,) = commands(core.form(quorum(3, Head(6, 2), b=True, a=False), 0), "join")
    assert (join.join.head.step, join.join.epoch) == (6, 2)


def test_a_last_holder_that_wants_to_leave_keeps_the_quorum_until_joiners_have_fetched() -> None:
    """Seed 3335: the holder ended each quorum after one step, so no fetch had time to finish."""
    core = make_core()
    core.form(quorum(1, START, a=True), 0)
    core.leave_wanted(idle=False)
    core.mesh_ready(1, {0: pb.PeerHello()}, "")
    post(core, 1, 1)
    (commit,) = commands(done(core, 1, 1), "commit")
    assert commit.commit.leaving
    head = core.head
    core.form(quorum(2, head, a=True, b=False), 0)  # It must stay: no other member holds the state.
    core.mesh_ready(2, NO_HELLOS, "")
    (block,) = blocks(post(core, 2, 2))
    assert not block.change_wanted
    done(core, 2, 2)
    block_of(core, 2, 2, 1, head, weight=0.0)
    yes_of(core, 2, 2, 1)
    (block,) = blocks(post(core, 2, 3))
    assert not block.change_wanted
    done(core, 2, 3)
    block_of(core, 2, 3, 1, core.head)  # b is in sync now
    yes_of(core, 2, 3, 1)
    (block,) = blocks(post(core, 2, 4))
    assert block.change_wanted, "now it may go"


def test_a_retired_group_has_no_deadline() -> None:
    """Seed 620, names: the control thread of a retired group ticked forever."""
    core = make_core()
    core.form(quorum(1, START, a=True, b=True), 0)
    assert core.deadline_ms() is not None
    core.retired("it was replaced", left=False)
    assert core.deadline_ms() is None


def test_a_joiner_with_a_long_record_is_not_held_when_another_replay_has_failed() -> None:
    """Its ranks wanted a step in which to replay ahead, while its leader waited for them to be ready."""
    run = Scripted(2, compute_ms=(100, 100), transfer_ms=(1_500, 1_500))
    run.world.calm = True

    def learn_of_a_failed_replay() -> None:
        run.group(1).view.core._replica.exact_recovery = True

    run.once(0, "commit", lambda: run.group(1).end("killed"), step=2)
    run.once(1, "commit", learn_of_a_failed_replay, step=12)
    run.play(10_000, lambda: run.cluster.quorums.lineage.last_step >= 25)
    assert not run.events("commit", 1)[2].fields["contributed"]
    assert run.cluster.quorums.lineage.last_step == 25
    assert run.events("commit", 1)[-1].fields["contributed"]
