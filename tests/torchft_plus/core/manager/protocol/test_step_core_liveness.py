"""Busy, hung and leaving groups, and joiners at many bases: the step core, driven directly."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from test_step_core_leaving import ME, core_in, quorum, requests
from test_step_core_shown import block, core_of, posted, told, yes

from lighthouse.common.messages import AWAY, BUSY, Progress
from torchft_plus.core.manager.protocol.control_blocks import MAX_BASES, plan_fetches, summarise
from torchft_plus.core.manager.protocol.effects import Exit
from torchft_plus.core.manager.protocol.step_core import StepCore
from torchft_plus.pb import peer_pb2 as pb


def test_a_busy_group_stays_for_the_grace_time_and_is_back_when_it_is_ready() -> None:
    core = core_of()
    core.rank_busy(0, pb.RankBusy(activity="saving"), 0)
    block(core, 1, weight=0.0)
    assert core.in_force() and core.position().progress.phase == BUSY, "a joiner may wait"
    assert requests(block(core, 2)) == []
    grace_ms = core.timeouts.timeout_ms // 4
    assert core.deadline_ms() == grace_ms and core.tick(grace_ms - 1) == []
    (request,) = requests(core.tick(grace_ms))
    assert request.position.progress.phase == AWAY and not core.in_force()
    assert requests(core.rank_busy(0, pb.RankBusy(), 9)) == []
    (back,) = requests(core.rank_busy(0, pb.RankBusy(ready=True), 10))
    assert back.position.progress.phase != AWAY
    assert back.position.progress.counter > request.position.progress.counter


def test_a_group_whose_save_ends_within_the_grace_time_stays_in_its_quorum() -> None:
    core = core_of()
    core.rank_busy(0, pb.RankBusy(activity="saving"), 0)
    block(core, 1)
    core.rank_busy(0, pb.RankBusy(), 1)
    assert core.deadline_ms() is None and core.tick(core.timeouts.timeout_ms) == [] and core.in_force()


def ends_within_three_times_the_limit(core: StepCore, phase: str, every_ms: int = 80) -> bool:
    looks = range(0, 3 * core.group.busy_timeout_ms, every_ms)
    return any(
        isinstance(effect, Exit) for now in looks for effect in core.heartbeat(Progress(0, phase, 1), now)
    )


@pytest.mark.parametrize(
    ("phase", "wanted", "ends"), [("compute", True, True), ("compute", False, False), ("reduce", True, False)]
)
def test_only_a_stalled_group_that_others_wait_for_exits(phase: str, wanted: bool, ends: bool) -> None:
    core = core_of()
    if wanted:
        core.revoke(7, now=True, reason="d wants to join")
    assert ends_within_three_times_the_limit(core, phase) is ends


def test_a_hung_rank_ends_its_group_but_a_frozen_process_does_not_count_as_hung() -> None:
    core = core_of(ranks=2)
    posted(core, 0)
    assert not ends_within_three_times_the_limit(core, "reduce", every_ms=core.group.busy_timeout_ms)
    core = core_of(ranks=2)
    posted(core, 0)
    assert ends_within_three_times_the_limit(core, "reduce")


@pytest.mark.parametrize(
    ("place", "leaves"), [("computes", False), ("for peers", True), ("for a quorum", True)]
)
def test_a_group_that_is_asked_to_leave_can_do_so_while_it_waits(place: str, leaves: bool) -> None:
    core = core_of()
    if place == "for peers":
        posted(core)
    elif place == "for a quorum":
        core.revoke(7, now=True, reason="b is lost")
    core.leave_wanted(idle=False)
    effects = [effect for now_ms in range(0, 600, 100) for effect in core.tick(now_ms)]
    assert bool(told(effects, "left")) is leaves


def test_a_donor_keeps_the_next_head_for_a_failed_fetch_without_a_new_quorum() -> None:
    core = core_of()
    posted(core)
    block(core, 1, weight=0.0, fetch_failed=True)
    block(core, 2)
    effects = yes(core, 1) + yes(core, 2)
    (pin,) = told(effects, "pin")
    assert (pin.pin.head.step, pin.pin.on, requests(effects)) == (1, True, [])


@given(st.lists(st.tuples(st.integers(1, 5), st.booleans()), max_size=8))
def test_every_joiner_gets_a_kept_base_and_the_oldest_fetch_continues(
    joiners: list[tuple[int, bool]],
) -> None:
    bases, anew = plan_fetches(
        [
            pb.ControlBlock(fetching=pb.PeerHead(step=step, quorum_id=1), fetch_failed=failed)
            for step, failed in joiners
        ]
    )
    assert len(bases) + bool(anew) <= MAX_BASES
    oldest = min((step for step, failed in joiners if not failed), default=0)
    for rank, (step, failed) in enumerate(joiners):
        assert (rank in anew) == (failed or step not in [base.step for base in bases])
        assert failed or step != oldest or rank not in anew


def test_a_last_holder_that_must_stay_waits_for_a_slow_communicator() -> None:
    core = core_in(1)
    core.leave_wanted(idle=False)
    core.form(quorum(2, ME), 0)
    assert not told([effect for now_ms in range(0, 5_000, 100) for effect in core.tick(now_ms)], "left")


def test_one_waiting_script_brings_all_ranks_back() -> None:
    core = core_of(ranks=2)
    block(core, 1)
    for activity in ("saving", ""):
        for rank in range(2):
            core.rank_busy(rank, pb.RankBusy(activity=activity), 0)
        core.tick(core.timeouts.timeout_ms // 4)
    (request,) = requests(core.rank_waiting(1, pb.RankWaiting(), 0))
    assert request.position.progress.phase != AWAY


def test_a_run_is_not_hopeless_while_a_joiner_has_not_tried() -> None:
    bad = pb.ControlBlock(finite=False, nonfinite_too_often=True)
    assert summarise([bad]).hopeless
    assert not summarise([bad, pb.ControlBlock(finite=True, fetching=pb.PeerHead(step=1))]).hopeless
