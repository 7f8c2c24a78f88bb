"""No frame of a peer or a rank makes a relay or a core raise: it is refused with a one-line error, or it is
harmless."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from step_driver import Driver
from test_relay import Leaders

from torchft_plus.core.manager.protocol.frame_validation import FrameValidator, WireError, check_report
from torchft_plus.core.manager.protocol.topology import Topology
from torchft_plus.pb import peer_pb2 as pb

HELLO = {"state_addresses": ["x", "y"]}
CHILD = 5
"""A leaf below rank 1, in a tree of 9."""
WORK = {"replica_rank": CHILD, "shards": [0, 1]}


def admit(members: int, frame: dict[str, Any]) -> None:
    FrameValidator(Topology(members, 1), pb.PeerHello(**HELLO)).admit(CHILD, pb.PeerFrame(**frame))


def raw(**fields: Any) -> bytes:
    return pb.ControlBlock(**fields).SerializeToString()


def cohort(common: bytes = raw(weight=1), own: bytes = b"", **total: Any) -> dict[str, Any]:
    return {"common": common, "own": own, "total": {"ranks": [CHILD], "weight": 1, "heaviest": 1} | total}


def tally(*cohorts: dict[str, Any]) -> dict[str, Any]:
    return {"tally": {"cohorts": cohorts}}


def hellos(*ranks: int, **fields: Any) -> dict[str, Any]:
    return {"hellos": {"by_rank": dict.fromkeys(ranks, pb.PeerHello(**HELLO | fields))}}


@pytest.mark.parametrize(
    ("members", "frame", "sentence"),
    [
        (8, {}, "kind None"),
        (8, {"hello": {}}, "kind hello"),
        (8, tally(cohort()), "kind tally is not valid in a quorum of 8"),
        (9, {"vote": {}}, "kind vote"),
        *((8, {"block": {"weight": bad}}, "its weight is") for bad in (-1, math.nan, math.inf, 1e301)),
        (8, {"block": {"halt": {"code": "same_data"}}}, "its halt needs"),
        (8, {"fenced": {"halt": {"reason": "why"}}}, "its halt needs"),
        (9, tally(cohort(raw(weight=1, halt={"code": "same_data", "reason": "y" * 5000}))), "its halt needs"),
        (8, {"block": {"ranks": [0]}}, "total of a cohort"),
        (8, {"block": {"heaviest": 1}}, "total of a cohort"),
        (8, {"block": {"digest_slices": 2**20 + 1}}, "digest slices"),
        (8, {"block": {"reader_states": [{"group_rank": 2}]}}, "group rank 2"),
        (8, {"waiting": {"group_rank": 2}}, "group rank 2"),
        (9, {"rendezvous": {}, "origin": 6}, "replica rank 6"),
        (9, {"progress": {"yes": b"\2\0"}}, "does not represent"),
        (9, {"progress": {"posted": b"\1"}}, "does not represent"),
        (9, {"progress": {"working": b"\xff" * 100_000}}, "does not represent"),
        (8, {"block": {"work": [{"replica_rank": 0}]}}, "the micro-batches of a member"),
        (8, {"block": {"work": [WORK, WORK]}}, "the micro-batches of a member"),
        (8, {"block": {"work": [WORK | {"shards": [1, 1]}]}}, "a micro-batch twice"),
        (9, tally(cohort(raw(weight=1, work=[WORK]))), "the micro-batches of a member"),
        (9, tally(cohort(own=raw(work=[{"replica_rank": 6}]))), "the micro-batches of a member"),
        (9, tally(), "each member"),
        (9, tally(cohort(), cohort()), "each member"),
        (9, tally(cohort(ranks=[6])), "each member"),
        (9, tally(cohort(), cohort(b"", ranks=[], weight=0, heaviest=0)), "cohort of 0"),
        (9, tally(cohort(common=b"\xff")), "not a valid control block"),
        (9, tally(cohort(own=b"\xff")), "not a valid control block"),
        (9, tally(cohort(raw(weight=1, ranks=[1]))), "total of a cohort"),
        (9, tally(cohort(own=raw(stale=True))), "stale in the wrong part"),
        (9, tally(cohort(finite=True)), "finite in the wrong part"),
        (9, tally(cohort(own=raw(reader_states=[{"group_rank": 2}]))), "group rank 2"),
        (9, tally(cohort(weight=math.inf, heaviest=math.inf)), "its weight is inf"),
        *((9, tally(cohort(weight=bad)), "cannot have the weight") for bad in (0.5, 2.5, math.nan)),
        (9, tally(cohort(common=b"")), "cannot have the weight"),
        (9, hellos(6), "hellos do not match"),
        (9, hellos(CHILD, 9), "hellos do not match"),
        (9, hellos(CHILD, weight=-1), "its weight is"),
        (9, hellos(CHILD, state_addresses=["x"]), "1 state addresses for 2 ranks"),
        (9, hellos(CHILD, replica_id="x" * 257), "a name"),
        (9, hellos(CHILD, state_addresses=["x" * 4097, ""]), "an address"),
    ],
)
def test_an_invalid_peer_frame_is_rejected(members: int, frame: dict[str, Any], sentence: str) -> None:
    with pytest.raises(WireError, match=sentence):
        admit(members, frame)


def test_frames_just_within_the_limits_are_accepted() -> None:
    admit(8, {"block": {"weight": 1e300, "digest_slices": 2**20, "scalars": {"loss": math.nan}}})
    admit(8, {"vote": {}})
    admit(8, {"block": {"work": [WORK]}})
    admit(9, tally(cohort(own=raw(work=[WORK]))))
    for body in ("fenced", "waiting", "rendezvous"):
        admit(8, {body: {}})
        admit(9, {body: {}, "origin": CHILD})
    admit(
        9,
        tally(cohort(b"", raw(positions={"f": 1}, reader_states=[{"group_rank": 1}]), weight=0, heaviest=0)),
    )
    admit(9, hellos(CHILD, layout_digest="x" * 256, state_addresses=["x" * 4096]))
    check_report(1, pb.RankFrame(posted={"reposts": 10**9, "reader_states": [{"group_rank": 1}]}))
    check_report(1, pb.RankFrame(bye={}))


def test_repeated_hellos_are_rejected() -> None:
    border, frame = FrameValidator(Topology(9, 1), pb.PeerHello(**HELLO)), pb.PeerFrame(**hellos(CHILD))
    border.admit(CHILD, frame)
    with pytest.raises(WireError, match="twice"):
        border.admit(CHILD, frame)


@pytest.mark.parametrize(
    "frame",
    [
        {},
        {"hello": {}},
        {"posted": {"weight": -1}},
        {"posted": {"reposts": 10**9 + 1}},
        {"posted": {"reader_states": [{"group_rank": 2}]}},
    ],
)
def test_an_invalid_rank_report_is_rejected(frame: dict[str, Any]) -> None:
    with pytest.raises(WireError):
        check_report(1, pb.RankFrame(**frame))


def test_a_leaf_cannot_vote_for_another_member() -> None:
    leaders = Leaders(9)
    leaders.post(unfinished=6)
    leaders.wires[CHILD, 1].append(pb.PeerFrame(progress={"step": 1, "yes": b"\1\xff"}).SerializeToString())
    leaders.run()
    assert [core.head.step for core in leaders.cores] == [0] * 9


# --- any damage to a frame ---

_WHOLE = st.sampled_from([0, 1, 2, 9, 2**31 - 1, 2**32 - 1])
_VALUES = {
    bool: st.booleans(),
    int: _WHOLE,
    float: st.sampled_from([0, -1, 3, math.nan, math.inf, 1e300]),
    str: st.sampled_from(["", "1", "0x1p99999"]),
    bytes: st.binary(max_size=3),
}


def damage(message: Any, draw: Any) -> None:
    """Set one field, at any depth. The fields are read from the proto, so a new one is covered too."""
    field = draw(
        st.sampled_from([one for one, _ in message.ListFields()] * 3 + list(message.DESCRIPTOR.fields))
    )
    value = getattr(message, field.name)
    if field.name in ("common", "own") and draw(st.booleans()):
        block = pb.ControlBlock.FromString(value)
        damage(block, draw)
        setattr(message, field.name, block.SerializeToString())
    elif type(value) in _VALUES:
        with suppress(ValueError):  # The number does not fit into the field.
            setattr(message, field.name, draw(_VALUES[type(value)]))
    elif field.name == "by_rank":
        damage(value[draw(_WHOLE)], draw)
    elif hasattr(value, "keys"):
        value["loss"] = draw(_VALUES[type(value["loss"])])
    elif hasattr(value, "add"):
        damage(value[0] if value and draw(st.booleans()) else value.add(), draw)
    elif hasattr(value, "append"):
        value.append(draw(_VALUES[str if field.type == field.TYPE_STRING else int]))
    else:
        damage(value, draw)


@pytest.mark.slow
@settings(deadline=None, max_examples=100)
@given(st.sampled_from([3, 9]), st.sampled_from([0, 1, 2]), st.data())
def test_any_damage_to_the_frames_of_a_peer_is_survived(count: int, sender: int, data: st.DataObject) -> None:
    def tamper(source: int, frame: pb.PeerFrame) -> None:
        if source == sender and data.draw(st.booleans()):
            damage(getattr(frame, frame.WhichOneof("body")) if data.draw(st.booleans()) else frame, data.draw)

    leaders = Leaders(count)
    leaders.tamper = tamper
    leaders.post()
    leaders.run(60_000)
    for core in leaders.cores:
        core.tick(60_000)
        core.validate()
    assert leaders.refused <= {sender}, "who passes a frame on is not blamed for it"
    assert all(0 <= one.total_weight < math.inf and one.contributors <= count for one in leaders.commits)


@settings(deadline=None)
@given(st.data())
def test_any_damage_to_the_reports_of_a_rank_is_survived(data: st.DataObject) -> None:
    a = Driver("a")
    posted = pb.RankPosted(attempt=a.at, finite=True, weight=1, evidence={"digests": [{"slices": 1}] * 2})
    done = pb.RankDone(attempt=a.at)
    for report in data.draw(st.lists(st.sampled_from([posted, done]), min_size=1, max_size=3)):
        damage(report, data.draw)
    with suppress(WireError):
        check_report(0, pb.RankFrame(posted=posted))
        a.rank_posted(0, posted, 0)
        a.rank_done(0, done, 0)
