"""Joiners, and the versions that donors keep for them (rule M6)."""

from __future__ import annotations

import pytest
from step_driver import BASE, LATER, NEXT, Driver

from lighthouse.common.messages import Head
from torchft_plus.core.manager.protocol.control_blocks import from_head, plan_fetches
from torchft_plus.pb import peer_pb2 as pb

FETCHES = {"weight": 0, "fetching": from_head(BASE)}
FAILED = FETCHES | {"fetch_failed": True}


def test_a_joiner_gets_its_donors_votes_without_weight_and_replays() -> None:
    a = Driver("", ranks=2, has_state=False)
    assert a.adopt(7, "bcAD") == ["join", "log catching_up", "log quorum", "ConnectMesh"]
    assert [one.addresses for one in a.connect().of["each donors"]] == [["b0", "c0"], ["b1", "c1"]]
    assert a.boundary(0, fetched=True) == [] and a.boundary(1).of == {"boundary": pb.BoundaryCommand()}
    a.post(0)
    block = a.post(1).of["block"]
    assert (block.weight, block.fetching, block.fetch_failed) == (0, from_head(BASE), False)
    assert a.step(FAILED) == ["commit", "log commit"], "a joiner keeps nothing for another"
    assert a.stop(now=False) == ["log revoked"]
    assert a.boundary(0, fetched=True, visit=2) == []
    assert a.boundary(1, fetched=True, visit=2).of["boundary"].replay
    assert a.fail_fetch() == [] and a.tells("replayed up to step 4")
    a.post(0)
    block = a.post(1).of["block"]
    assert block.weight == 1 and not block.HasField("fetching") and not block.fetch_failed


def test_reports_of_an_earlier_fetch_are_ignored() -> None:
    a = Driver("bA", ranks=2)
    a.boundary(0, fetched=True)
    a.adopt(8, "bA", LATER)
    assert a.boundary(1, fetched=True, epoch=2) == a.boundary(0, fetched=True) == a.fail_fetch() == []
    assert a.boundary(0, fetched=True, epoch=2, step=3) == []
    assert a.boundary(0, fetched=True, epoch=2).of["boundary"].replay


def test_after_a_failed_fetch_the_ranks_continue_and_restart_it_at_the_next_head() -> None:
    a = Driver("bA")
    assert a.boundary(patient=True) == []
    assert a.fail_fetch() == ["boundary"] and a.tells("no donor")
    assert not a.boundary(fetched=True, visit=2).of["boundary"].replay
    did = a.step()
    assert did == ["commit", "log commit", "join", "log catching_up", "each donors"]
    assert did.of["join"] == pb.JoinCommand(head=from_head(NEXT), epoch=2)


def test_a_patient_joiner_takes_no_step_for_a_quorum_that_has_ended() -> None:
    a = Driver("bA")
    a.boundary(patient=True)
    a.stop()
    assert a.block(0) == []


def test_a_joiner_continues_its_fetch_when_a_peer_fences() -> None:
    a = Driver("bA")
    a.hear(0, fenced={})
    assert "join" not in a.adopt(8, "bA")


def test_no_rank_is_answered_twice_although_ranks_count_their_visits_differently() -> None:
    a = Driver("bA", ranks=2)
    assert a.boundary(0, visit=1) + a.boundary(1, visit=2) == ["boundary"]
    assert a.boundary(1, visit=2) + a.boundary(0, visit=3) == []


def test_a_joiner_whose_base_is_dropped_restarts_its_fetch_in_the_next_quorum() -> None:
    a = Driver("bCDA")
    a.step({"change_wanted": True}, FETCHES | {"fetching": from_head(Head(1, 1))}, FAILED)
    assert "join" in a.adopt(8, "bCDA")


@pytest.mark.parametrize(
    ("steps", "kept", "anew"),
    [([2, 1], [1, 2], ()), ([2, 1, 3], [1], (0, 2)), ([2, 0], [2], (1,)), ([2, 0, 1], [1], (0, 1))],
)
def test_two_bases_are_kept_or_else_the_oldest(
    steps: list[int], kept: list[int], anew: tuple[int, ...]
) -> None:
    """Step 0 stands for a failed fetch."""
    blocks = [pb.ControlBlock(fetching={"step": step}, fetch_failed=not step) for step in steps]
    assert plan_fetches(blocks) == (tuple(map(Head, kept)), anew)


def test_a_commit_tells_all_ranks_that_its_state_may_be_fetched() -> None:
    a = Driver()
    assert not a.step().of["commit"].state_may_be_fetched
    assert a.step(FAILED).of["commit"].state_may_be_fetched
    assert not a.step().of["commit"].state_may_be_fetched
    a.stop(now=False)
    assert a.step().of["commit"].state_may_be_fetched


def test_a_donor_keeps_a_base_while_it_is_fetched() -> None:
    a = Driver()
    assert a.stop(now=False).pins == [(4, True, 0)]
    assert a.step(FAILED).pins == [], "the next quorum will say how many come"
    assert a.adopt(8, "aBC").pins == [(4, True, 2)]
    assert a.adopt(9, "aB").pins == a.step(FETCHES | {"fetching": from_head(NEXT)}).pins == []
    assert a.step().pins == [(4, False, 0)]
    assert a.step().pins == []
