"""A group that has replayed is checked before it counts, and one that stalls is evicted (rules M15 to M17)."""

from __future__ import annotations

import pytest
from step_driver import BASE, NEXT, TIMEOUTS, Driver, Effects

from lighthouse.common.messages import WAITING_PHASES, Progress
from torchft_plus.core.manager.protocol import tally
from torchft_plus.core.manager.protocol.control_blocks import from_head
from torchft_plus.core.manager.protocol.verification import verify
from torchft_plus.pb import peer_pb2 as pb

UNVERIFIED = {"unverified": True}
GOOD, BAD = [1, 2], [1, 3]


def state(*ranks: list[int]) -> dict[str, object]:
    return {"state": [{"digests": digests} for digests in ranks]}


def replayed(ranks: int = 1) -> Driver:
    a = Driver("bA", ranks)
    for rank in a.ranks:
        a.boundary(rank)
    assert a.step().of["commit"].joiners
    assert [a.boundary(rank, fetched=True, visit=2) for rank in a.ranks][-1].of["boundary"].unverified
    return a


def check(a: Driver, theirs: dict[str, object], *ours: list[int]) -> Effects:
    a.block(a.peers[0], **theirs)
    return [a.post(rank, state={"digests": one}, state_names=["w", "m"]) for rank, one in enumerate(ours)][-1]


def test_a_correct_replay_contributes_to_its_first_step_without_a_second_reduction() -> None:
    a = replayed()
    assert a.reduce() == ["check"] and not a.core.position().in_sync
    assert check(a, state(GOOD), GOOD) == ["block", "log in_sync", "vote"] and a.core.position().in_sync
    commit = a.yes(0).of["commit"]
    assert (commit.contributed, commit.contributors, commit.joiners) == (True, 2, False)
    assert a.reduce() == ["vote"] and not a.core.peer_hello().exact_recovery


def test_a_wrong_replay_on_one_rank_is_dropped_and_the_state_is_fetched_while_the_others_wait() -> None:
    a = replayed(ranks=2)
    a.reduce()
    did = check(a, state(GOOD, GOOD), GOOD, BAD)
    assert did.of["retry"].rejected and did.of["log replay_rejected"]["items"] == ["m"]
    did = a.step()
    assert not did.of["commit"].contributed and did.of["join"].head.step == NEXT.step + 1
    a.block(0)
    assert a.boundary(0, epoch=2, visit=3) + a.boundary(1, epoch=2, visit=3) == []
    a.boundary(0, epoch=2, visit=3, fetched=True)
    assert a.boundary(1, epoch=2, visit=3, fetched=True) == ["log in_sync", "boundary"]


@pytest.mark.parametrize(("ours", "exact_from_now_on"), [(GOOD, True), ([], False)])
def test_a_holder_reduces_again_unless_it_has_seen_equal_digests(ours, exact_from_now_on) -> None:
    a = Driver("aB")
    assert a.reduce(UNVERIFIED) == ["check"]
    retry = check(a, UNVERIFIED | state(BAD), ours).of["retry"]
    assert not (retry.rejected or retry.abstains or retry.keep_recorded)
    assert a.step({"weight": 0, "fetch_failed": True}).of["commit"].contributed
    assert a.core.peer_hello().exact_recovery == a.stop().of["fenced"].exact_recovery == exact_from_now_on


def test_a_replay_that_could_not_be_compared_is_not_tried_again() -> None:
    a = replayed()
    a.reduce()
    assert check(a, state([]), GOOD).of["retry"].rejected and "join" in a.step()
    a.block(0)
    assert a.boundary(epoch=2, visit=3) == [] and not a.core.peer_hello().exact_recovery
    assert a.boundary(epoch=2, visit=3, fetched=True) == ["log in_sync", "boundary"]


def test_a_later_joiner_learns_from_the_hellos_that_replay_fails() -> None:
    a = Driver("", has_state=False)
    a.adopt(7, "bA", BASE)
    a.mesh_ready(7, {0: pb.PeerHello(exact_recovery=True), 1: pb.PeerHello()}, "")
    assert a.boundary() == [] and a.boundary(fetched=True).of["boundary"] == pb.BoundaryCommand(replay=True)


def test_an_unverified_group_offers_neither_its_memory_nor_its_checkpoint_and_is_checked_in_the_next_quorum() -> (
    None
):
    a = replayed()
    a.reduce()
    a.disk_saved(NEXT)
    position = a.stop().of["QuorumRequest"].position
    assert (position.in_sync, position.disk_head) == (False, None)
    did = a.adopt(8, "bAC")
    assert "join" not in did and did.pins == []
    a.connect()
    assert a.reduce({}, {"weight": 0, "fetching": from_head(NEXT)}) == ["check"]


def test_unverified_groups_do_not_vouch_for_each_other_in_a_tally() -> None:
    said = [state(GOOD), UNVERIFIED | state(BAD), UNVERIFIED | state(GOOD), UNVERIFIED | state(BAD), {}]
    total, *others = (tally.tally_of(pb.ControlBlock(**one), rank) for rank, one in enumerate(said))
    tally.add(total, others)
    assert verify(tally.blocks_of(total)) == ({1, 3}, True)


@pytest.mark.parametrize("ours", [GOOD, BAD])
def test_after_an_exact_recovery_a_group_ends_alone_if_its_first_update_differs(ours: list[int]) -> None:
    a, sentinel = Driver("bA"), {"evidence": {"options": 5}, "digest_slices": 1}
    a.boundary(fetched=True)
    commit = a.step({"evidence": [{"options": 6}], "digest_slices": 1}, **sentinel).of["commit"]
    assert commit.contributed and commit.trial and not commit.digest_slices
    assert a.reduce(**sentinel).of["check"].with_names
    a.block(0, **state(GOOD))
    did = a.post(state={"digests": ours}, state_names=["w", "m"], **sentinel)
    if ours == GOOD:
        assert a.yes(0).of["commit"].contributed and a.reduce(**sentinel) == ["vote"]
    else:
        assert "vote" not in did and not did.of["fenced"].ends and did.of["fatal"].status == 80


def test_the_trial_waits_for_a_step_that_has_an_update() -> None:
    a, sentinel = Driver("bA"), {"digest_slices": 1}
    a.boundary(fetched=True)
    commit = a.step({"weight": 0}, weight=0, **sentinel).of["commit"]
    assert commit.skip and not commit.trial
    assert a.step(**sentinel).of["commit"].trial and a.reduce(**sentinel) == ["check"]


@pytest.mark.parametrize(("unchecked", "donors"), [("b", ["c"]), ("bc", ["b", "c"])])
def test_a_group_that_awaits_its_trial_donates_only_if_no_other_can(
    unchecked: str, donors: list[str]
) -> None:
    a = Driver("", has_state=False)
    a.adopt(7, "bcA", BASE)
    hellos = [pb.PeerHello(state_addresses=[name], awaits_trial=name in unchecked) for name in "bca"]
    assert a.mesh_ready(7, dict(enumerate(hellos)), "").of["each donors"][0].addresses == donors
    assert (
        not a.core.peer_hello().awaits_trial and a.boundary(fetched=True) and a.core.peer_hello().awaits_trial
    )


def test_a_group_that_has_just_returned_does_not_vouch_for_the_one_it_may_have_fetched_from() -> None:
    said = [state(GOOD), {"on_trial": True} | state(BAD), {"returned": True} | state(BAD)]
    assert verify([pb.ControlBlock(**one) for one in said]).rejected == {1}


def test_a_holder_does_not_vote_for_the_gradient_of_a_group_that_fails_its_trial() -> None:
    a = Driver("aB")
    assert a.step({"returned": True}).of["commit"].trial and a.reduce({"on_trial": True}) == ["check"]
    assert check(a, {"on_trial": True} | state(BAD), GOOD) == ["block", "retry"]


def test_there_is_a_trial_if_only_options_are_compared() -> None:
    a = Driver("bA")
    a.boundary(fetched=True)
    assert a.step(evidence={"options": 5}).of["commit"].trial


@pytest.mark.parametrize("sentinel", [{}, {"digest_slices": 1, "warns": True}], ids=["off", "warns"])
def test_there_is_no_trial_in_a_run_that_tolerates_differences(sentinel: dict[str, object]) -> None:
    a = Driver("bA")
    a.boundary(fetched=True)
    assert not a.step(**sentinel).of["commit"].trial and a.reduce(**sentinel) == ["vote"]


def test_a_joiner_can_become_overdue_while_it_waits_for_one_of_its_own_ranks() -> None:
    a = Driver("bA", ranks=2)
    a.heartbeat(Progress(3, "start", 1), 0)
    for rank, activity, waits in [(0, "WAITING", False), (1, "WAITING", True), (1, "LOADING", False)]:
        a.rank_recovery(rank, pb.RankRecovery(activity=activity))
        assert (a.core.position().progress.phase in WAITING_PHASES) == waits


@pytest.mark.parametrize("moves", [True, False])
def test_only_a_stalled_replay_ends_its_group_and_it_does_so_before_the_others_time_out(moves: bool) -> None:
    a, did = Driver("bA", ranks=2), {}
    for now_ms in range(0, TIMEOUTS.timeout_ms, 200):
        if moves or not now_ms:
            a.rank_recovery(1, pb.RankRecovery(activity="REPLAYING"))
        did |= a.heartbeat(Progress(3, "start", 1), now_ms).of
    assert did == {} if moves else "Exit" in did and did["fenced"].exact_recovery


@pytest.mark.parametrize(("version", "advice"), [(1, "register other counters"), (2, "gradient clipping")])
def test_the_advice_after_a_failed_trial_depends_on_whether_the_code_is_new(
    version: int, advice: str
) -> None:
    a = Driver("bA", version=version)
    a.boundary(fetched=True)
    assert a.step({"version": 1}, evidence={"options": 5}).of["commit"].trial
    assert a.reduce({"version": 1}, evidence={"options": 5}) == ["check"]
    a.block(a.peers[0], version=1, **state(GOOD))
    effects = a.post(state={"digests": BAD}, state_names=["w", "m"], evidence={"options": 5})
    assert advice in str(effects.of["fatal"])
