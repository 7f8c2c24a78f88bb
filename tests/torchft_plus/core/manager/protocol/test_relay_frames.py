"""What one relay writes to whom, and when. It is rank 1 of a tree with the root 0 above it and the leaves 3 and 4 below."""

from __future__ import annotations

from typing import Any

import pytest

from lighthouse.common.messages import Head
from torchft_plus.core.manager.protocol import tally
from torchft_plus.core.manager.protocol.control_blocks import for_verdict, summarise, wrong_head
from torchft_plus.core.manager.protocol.relay import Deliver, Ready, Relay, RelayEffect, Write
from torchft_plus.core.manager.protocol.topology import DEFAULT_SHAPE, Topology, TreeShape, to_bitmap
from torchft_plus.pb import peer_pb2 as pb


def middle() -> Relay:
    return Relay(Topology(5, 1, TreeShape(above=2, fan_out=2)), vote_ms=400)


def written(effects: list[RelayEffect]) -> dict[int, pb.PeerFrame]:
    return {to: one.frame for one in effects if isinstance(one, Write) for to in one.neighbours}


def progress(step: int = 1, watched: bool = False, **sets: list[int]) -> pb.PeerFrame:
    bitmaps = {name: to_bitmap(sum(1 << rank for rank in ranks)) for name, ranks in sets.items()}
    return pb.PeerFrame(progress=pb.PeerProgress(step=step, watched=watched, **bitmaps))


def say(relay: Relay, now_ms: int = 0, **body: Any) -> dict[int, pb.PeerFrame]:
    return written(relay.send(pb.PeerFrame(**body), now_ms))


def test_up_to_eight_leaders_are_all_connected_and_more_form_a_tree() -> None:
    mesh, tree = Topology(8, 1), Topology(9, 1)
    assert (mesh.parent, mesh.children, list(mesh.beyond)) == (None, [], [0, 2, 3, 4, 5, 6, 7])
    assert (tree.parent, tree.children) == (0, [5, 6, 7, 8])
    assert mesh.nearest_first(0b100110) == [2, 5] and tree.nearest_first(0b100110) == [5, 2]
    assert [to_bitmap(ranks) for ranks in (0, 255, 256)] == [b"", b"\xff", b"\1\0"]


def test_in_a_full_mesh_frames_are_passed_through_unchanged() -> None:
    relay, vote = Relay(Topology(3, 1), 400), pb.PeerFrame(vote={})
    assert relay.connected({}) == [Ready({})]
    assert written(relay.send(vote, 0)) == {0: vote, 2: vote}
    assert relay.received(2, vote, 0) == [Deliver(2, vote)]


def test_other_frames_are_flooded_with_their_origin() -> None:
    assert say(middle(), waiting={}) == dict.fromkeys((0, 3, 4), pb.PeerFrame(waiting={}, origin=1))
    frame = pb.PeerFrame(waiting={}, origin=2)
    assert middle().received(0, frame, 0) == [Write({3, 4}, frame), Deliver(2, frame)]


def test_a_neighbour_gets_the_hellos_of_this_side_when_they_are_complete() -> None:
    relay, hello = middle(), pb.PeerHello()
    from_3, from_4 = (pb.PeerFrame(hellos={"by_rank": {rank: hello}}) for rank in (3, 4))
    assert relay.received(3, from_3, 0) == relay.received(4, from_4, 0) == []
    (write,) = relay.connected({1: hello})
    assert (write.neighbours, set(write.frame.hellos.by_rank)) == ([0], {1, 3, 4})


def test_a_neighbour_gets_the_votes_of_this_side_when_they_are_complete() -> None:
    relay = middle()
    assert relay.send(pb.PeerFrame(vote={"step": 1}), 0) == []
    assert written(relay.received(3, progress(yes=[3]), 0)) == {} and relay.deadline_ms() == 100
    assert written(relay.received(4, progress(yes=[4]), 0)) == {0: progress(yes=[1, 3, 4])}
    assert relay.decision_log() == ["step 1 round 0: tallies of [], 3 yes votes"]
    assert list(written(relay.received(0, progress(yes=[0, 2]), 0))) == [3, 4]
    assert relay.deadline_ms() is None and len(relay.send(pb.PeerFrame(fenced={}), 0)) == 1


def test_a_slow_round_becomes_watched_and_then_only_changes_are_sent() -> None:
    relay = middle()
    say(relay, 5, block={"step": 1})
    assert relay.tick(104) == []
    assert written(relay.tick(105)) == dict.fromkeys((0, 3, 4), progress(watched=True, posted=[1]))
    assert relay.deadline_ms() is None and relay.tick(106) == []
    for now_ms in (200, 205):
        relay.received(3, progress(watched=True, posted=[3], working=[3]), now_ms)
    assert relay.deadline_ms() == 210
    assert written(relay.tick(210)) == dict.fromkeys(
        (0, 4), progress(watched=True, posted=[1, 3], working=[3])
    )


def test_a_watch_request_is_forwarded_immediately_unless_its_round_is_over() -> None:
    relay = middle()
    say(relay, block={"step": 2})
    relay.received(0, progress(step=1, watched=True), 5)
    assert relay.deadline_ms() == 100
    assert relay.send(progress(step=3, watched=True), 7) == [] and relay.deadline_ms() == 7
    relay.received(0, progress(step=3, watched=True), 8)
    assert relay.tick(7) and relay.deadline_ms() == 100


def test_only_a_withheld_vote_is_flushed_before_a_fence() -> None:
    relay, fence = middle(), pb.PeerFrame(fenced={})
    say(relay, block={"step": 1, "weight": 1})
    assert len(relay.send(fence, 0)) == 1
    say(relay, vote={"step": 1})
    held = progress(watched=True, posted=[1], working=[1], yes=[1])
    assert [write.frame for write in relay.send(fence, 0)] == [held, held, held, fence]


def cohorts_of(*blocks: pb.ControlBlock) -> list[pb.ControlBlock]:
    first, *others = (tally.tally_of(block, rank) for rank, block in enumerate(blocks))
    tally.add(first, others)
    return tally.blocks_of(first)


def test_equivalent_blocks_are_merged_into_one_cohort() -> None:
    blocks = [
        pb.ControlBlock(
            weight=weight,
            scalars={"loss": rank},
            positions={str(rank): 1},
            reader_states=[{"position": rank}],
        )
        for rank, weight in enumerate([0, 1, 3, 2])
    ]
    idle, working = cohorts = cohorts_of(*blocks)
    assert (idle.ranks, working.ranks, working.heaviest) == ([0], [1, 2, 3], 3)
    assert summarise(cohorts) == summarise(blocks) and wrong_head(cohorts, Head(1)) == 1
    assert for_verdict(cohorts) == [idle, working, working] and for_verdict([working]) == [working] * 2
    working.inspects = True
    assert for_verdict(cohorts) == [idle, working, working, working]


@pytest.mark.parametrize(("ranks", "members", "senders"), [(4, 2, 4), (4, 8, 8), (4, 9, 36)])
def test_the_states_of_readers_share_a_frame_with_those_of_all_ranks_in_a_tree(
    ranks: int, members: int, senders: int
) -> None:
    assert DEFAULT_SHAPE.ranks_in_a_frame(ranks, members) == senders
