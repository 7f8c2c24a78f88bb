"""Block, vote and commit (rules M1, M2, M3, M8, M11), and what follows when replicas differ (P11)."""

from __future__ import annotations

from typing import Any

import pytest
from step_driver import BASE, CHAIN, FAULT, FENCE, NEXT, TIMEOUTS, Driver

from lighthouse.common import exit_status
from lighthouse.common.messages import Fault, Head, Vote
from torchft_plus.core.manager.protocol import tally
from torchft_plus.core.manager.protocol.control_blocks import from_head, same_head
from torchft_plus.pb import peer_pb2 as pb

NAN = {"finite": False, "weight": 0}
IDLE = {"weight": 0}


def test_a_step_of_two_ranks_and_a_peer() -> None:
    a = Driver(ranks=2)
    assert a.post(1, weight=0.75, scalars={"loss": 2}, positions={"a1": 6}, digest_slices=3) == []
    assert a.post(0, weight=0.25, scalars={"loss": 1}, positions={"a0": 5}, warns=True).of == {
        "block": pb.ControlBlock(
            **a.at,
            head=from_head(BASE),
            weight=0.5,
            finite=True,
            scalars={"loss": 3},
            positions={"a0": 5, "a1": 6},
            digest_slices=3,
            arriving=True,
        )
    }
    assert a.block(1, scalars={"loss": 4}, positions={"b": 7}) == a.done(0) == []
    assert a.done(1).of == {"vote": pb.PeerVote(quorum_id=7, step=4)} and a.core.voted == Vote(4, 7)
    did = a.yes(1)
    assert did == ["commit", "log commit"] and (a.core.head, a.core.voted) == (NEXT, None)
    assert did.of["commit"] == pb.CommitCommand(
        head=from_head(NEXT),
        total_weight=1.5,
        contributors=2,
        contributed=True,
        scalars={"loss": 7},
        positions={"a0": 5, "a1": 6, "b": 7},
        digest_slices=3,
    )


def test_a_block_of_the_next_step_is_kept_and_those_of_committed_steps_are_not() -> None:
    a = Driver("abc")
    a.reduce()
    assert a.yes(1) == a.block(1, step=5, head=from_head(NEXT)) == []
    a.yes(2)
    assert list(a.core._voting._rounds) == [(5, 0)]
    assert a.post(attempt=a.at | {"step": 4}) == []
    a.post()
    a.done()
    assert a.block(2) == ["vote"]


def test_each_rank_gets_the_reader_states_of_its_own_rank() -> None:
    state = pb.ReaderState(group_rank=1, name="b")
    did = Driver(ranks=2).step({"reader_states": [state]})
    assert [list(one.reader_states) for one in did.of["each commit"]] == [[], [state]]


def test_a_block_has_the_reader_states_of_all_ranks_in_rank_order() -> None:
    a, states = Driver(ranks=2), [pb.ReaderState(group_rank=rank, name="a") for rank in (0, 1)]
    a.post(1, reader_states=states[1:])
    assert list(a.post(0, reader_states=states[:1]).of["block"].reader_states) == states


def test_positions_advance_for_contributors_and_for_dropped_batches() -> None:
    did = Driver("abc").step(IDLE | {"positions": {"b": 1}}, NAN | {"positions": {"c": 1}}, weight=0)
    assert did.of["commit"].positions == {"c": 1} and not did.of["commit"].contributed
    assert Driver().step(IDLE, **IDLE).of["log skip"]["reason"] == "no group contributed"


def test_only_a_contribution_at_another_head_is_a_fault() -> None:
    elsewhere = {"head": from_head(Head(3, 4))}
    did = Driver("ba").reduce(elsewhere)
    assert did == FAULT and did.of["Fault"] == Fault(
        7, "b", "b contributed a gradient computed from a different committed step"
    )
    assert Driver().reduce(elsewhere | IDLE) == ["vote"]


def test_the_digest_of_a_head_counts_at_step_0_only() -> None:
    assert [same_head(Head(step, 0, "x"), Head(step, 0, "y")) for step in (0, 1)] == [False, True]


@pytest.mark.parametrize("trouble", [{"stale": True}, NAN, {"abstains": True, "weight": 0}])
def test_a_problem_on_one_rank_repeats_the_round(trouble: dict[str, Any]) -> None:
    a = Driver(ranks=2)
    a.post(0)
    assert a.post(1, **trouble).of["block"].stale
    assert a.reduce().of["retry"].attempt == pb.Attempt(quorum_id=7, step=4, round=1)
    a.post(0)
    assert not a.post(1).of["block"].inspects


def test_the_deadline_of_each_phase_names_the_missing_peer() -> None:
    a = Driver("abc")
    a.now_ms = 10
    a.post()
    a.now_ms = 20
    a.block(1)
    a.wait()
    assert a.core.deadline_ms() == 10 + TIMEOUTS.timeout_ms
    assert a.tick(a.core.deadline_ms()).of["Fault"] == Fault(7, "c", "timed out in step 4 waiting for c")
    a = Driver("abc")
    a.reduce()
    a.yes(2)
    assert a.core.deadline_ms() == TIMEOUTS.vote_ms and a.tick(TIMEOUTS.vote_ms).of["Fault"].peer == "b"


def test_a_peer_that_blocks_one_of_two_scripts_is_blamed() -> None:
    a = Driver(ranks=2)
    a.wait(0)
    a.wait(1)
    a.hear(1, waiting=a.at)
    assert a.tick(TIMEOUTS.timeout_ms).of["Fault"].peer == "b"


def test_the_roots_tally_shows_that_all_others_have_posted() -> None:
    a = Driver("bac", tree=CHAIN)
    a.post()
    total, *others = (tally.tally_of(pb.ControlBlock(**a.at), rank) for rank in range(3))
    tally.add(total, others)
    a.hear(0, tally=total)
    assert [a.poll(least_peers=least).of["poll"].due for least in (2, 3)] == [True, False]
    assert a.tick(TIMEOUTS.timeout_ms).of["Fault"].peer is None


def test_a_vote_withheld_during_an_outage_is_not_sent_after_a_fence() -> None:
    a = Driver()
    a.core.last_heard_ms, a.now_ms = 0, 10**6
    a.reduce()
    a.stop()
    a.core.last_heard_ms = a.now_ms
    assert a.heard(a.now_ms) == []


def test_the_outage_begins_after_its_limit() -> None:
    for over_ms, effects in ((0, ["vote"]), (1, [])):
        a = Driver()
        a.core.last_heard_ms, a.now_ms = 5, 5 + TIMEOUTS.outage_limit_ms + over_ms
        assert a.reduce() == effects


def test_a_fence_without_a_vote_counts_as_no_but_a_broken_connection_does_not() -> None:
    fenced, broken = Driver(), Driver()
    fenced.reduce()
    broken.reduce()
    assert fenced.hear(1, fenced={}) == FENCE and fenced.core.voted is None
    assert broken.peer_lost(7, 1, "reset") == FAULT and broken.core.voted == Vote(4, 7)


def test_peers_lost_after_voting_end_the_quorum_only_after_the_commit() -> None:
    a = Driver("abcd")
    a.reduce()
    assert a.yes(1) == a.yes(2) == a.hear(2, fenced={}) == a.peer_lost(7, 1, "reset") == []
    did = a.yes(3)
    assert did == ["commit", "log commit", *FAULT] and did.of["Fault"].peer == "b"
    a = Driver()
    a.yes(1)
    assert a.peer_lost(7, 1, "reset") == FAULT, "this group still lacks data"


def test_a_group_exits_if_only_its_own_gradients_stay_nonfinite() -> None:
    a = Driver(max_nonfinite_steps=2)
    text = "the gradients of step 4 were not finite, so its batch is dropped"
    assert a.step(**NAN).of["log nonfinite"] == {"step": 4, "in_a_row": 1, "outcome": "dropped", "text": text}
    a.step()
    assert "fatal" not in a.step(**NAN) + a.step(**IDLE) + a.step(NAN, **NAN)
    assert a.step(**IDLE).of["fatal"].status == exit_status.TRY_AGAIN
    assert "fatal" in Driver(max_nonfinite_steps=1).step(**NAN)


def test_a_run_ends_if_no_group_has_finite_gradients() -> None:
    a, given_up = Driver("abc", max_nonfinite_steps=2), NAN | {"nonfinite_too_often": True}
    assert "fatal" not in a.step(given_up, IDLE, **NAN) + a.step(given_up) + a.step(IDLE, IDLE, **IDLE)
    assert "fatal" not in a.step(given_up, IDLE, **NAN)
    fatal = a.step(given_up, IDLE, **NAN).of["fatal"]
    assert fatal.status == exit_status.NOT_FINITE and "gradients of a, b were" in fatal.reason
    assert "fatal" not in Driver("abC").step(given_up, IDLE | {"fetch_failed": True}, **IDLE)


def inspected(a: Driver, own: int, *others: int, **all_say: Any) -> Any:
    """Run two rounds in which the groups hold these values."""
    retry = a.reduce(*({"evidence": [{"options": one}]} for one in others), evidence={"options": own}).of[
        "retry"
    ]
    assert retry.HasField("inspect") and retry.keep_recorded and a.tells("replicas differ at step 3")
    theirs = (
        {"evidence": [{"names": ["w"], "parts": [one]}], "inspects": not a.core.in_sync, **all_say}
        for one in others
    )
    return a.reduce(*theirs, evidence={"names": ["w"], "parts": [own]}, **all_say)


@pytest.mark.parametrize(("values", "condemned"), [((2, 1, 1), "a"), ((1, 2, 1), "b")])
def test_the_minority_is_out_of_sync_and_named_in_the_fence(values: tuple[int, ...], condemned: str) -> None:
    a = Driver("abc")
    did = inspected(a, *values)
    assert did == ["log divergence", *FENCE] and did.of["fenced"].condemned == [condemned]
    assert a.tells("diverged") == (not a.core.in_sync) == ("join" in a.adopt(8)) == (condemned == "a")
    assert a.stop().of["fenced"] == pb.PeerFenced(quorum_id=8)


def test_a_joiner_is_not_compared_and_restarts_its_fetch_after_a_verdict() -> None:
    a = Driver("bcdA")
    assert inspected(a, 2, 2, 1, 1).of["fenced"].condemned == ["b"]
    assert "join" in a.adopt(8, "cdAB")


def test_without_a_majority_all_groups_end_or_all_continue() -> None:
    did = inspected(Driver(), 1, 2)
    assert did.of["fatal"] == pb.FatalCommand(
        reason=did.of["fenced"].ends, status=exit_status.REPLICAS_DIFFER
    )
    assert inspected(Driver(), 1, 2, warns=True) == ["log divergence", "vote"]


@pytest.mark.parametrize("tree", [False, True])
@pytest.mark.parametrize(
    ("verdict", "effects"),
    [
        ({"ends": "why"}, ["log fatal", "fatal"]),
        ({"condemned": ["a"]}, ["QuorumRequest"]),
        ({"condemned": ["b"]}, []),
    ],
)
def test_a_verdict_in_a_fence_is_followed_and_passed_on_once(
    tree: bool, verdict: dict[str, Any], effects: list[str]
) -> None:
    shape = {"tree": CHAIN} if tree else {}
    did = Driver("bac", **shape).hear(0, fenced=verdict)
    assert did.count("fenced") == 1 and did.of["fenced"] == pb.PeerFenced(quorum_id=7, **verdict)
    a = Driver("bac", **shape)
    a.stop()
    assert a.hear(0, fenced={}) == []
    assert a.hear(0, fenced=verdict) == ["fenced"] * tree + effects
    assert not {"fenced", "fatal"} & set(a.hear(2, fenced=verdict))
