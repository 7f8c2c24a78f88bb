"""Bugs planted in the detection of hangs, and in the way a drained group leaves."""

from __future__ import annotations

import pytest
import schedules

from lighthouse.core.failure_detector import FailureDetector
from mutations.registry import mutation
from torchft_plus.core.manager.control import thread_watch
from torchft_plus.core.manager.control.control_thread import RankControlThread
from torchft_plus.core.manager.protocol.rank_progress import RankProgress
from torchft_plus.core.manager.protocol.stall_watch import StallWatch
from torchft_plus.core.manager.protocol.step_core import StepCore
from torchft_plus.core.manager.protocol.step_limit import StepLimit
from torchft_plus.core.manager.protocol.voting import Voting


@mutation("M19: every rank's progress counts", "hangs")
def only_the_leader_is_watched(m: pytest.MonkeyPatch) -> None:
    m.setattr(StepCore, "rank_progress", lambda self, rank, training: None)


@mutation(
    "M19: an evicted group returns when all its ranks move",
    schedule=schedules.another_rank_moves_after_the_eviction,
)
def any_rank_readmits_its_group(m: pytest.MonkeyPatch) -> None:
    m.setattr(RankProgress, "all_moved", lambda self, since: self.marks() != since)


@mutation(
    "M19: a rank that has not posted is not waiting", schedule=schedules.a_rank_blocks_before_it_has_posted
)
def blocked_rank_counts_as_waiting(m: pytest.MonkeyPatch) -> None:
    m.setattr(thread_watch, "NOT_WAITING", {})


@mutation(
    "L6: an eviction outlasts the Lighthouse", schedule=schedules.the_lighthouse_restarts_after_an_eviction
)
def restart_readmits_a_hung_group(m: pytest.MonkeyPatch) -> None:
    m.setattr(FailureDetector, "on_first_hello", lambda self, peer: None)


@mutation("M20: a stall is reported, so that the watchdog can end it", schedule=schedules.all_groups_hang)
def stall_is_not_reported(m: pytest.MonkeyPatch) -> None:
    m.setattr(StallWatch, "sample", lambda self, attempt, timeouts, now_ms: None)


@mutation("M20: pauses raise the limit", schedule=schedules.a_pause_recurs_in_one_group)
def pauses_are_forgotten(m: pytest.MonkeyPatch) -> None:
    m.setattr(StepLimit, "paused", lambda self, duration_ms: None)


@mutation(
    "M20: no early eviction that changes the result",
    schedule=schedules.a_group_hangs_in_a_run_with_an_elastic_batch,
)
def every_run_evicts_early(m: pytest.MonkeyPatch) -> None:
    m.setattr(StallWatch, "_evicts_early", lambda self: True)


@mutation("M21: a drained group stays during a stall", "hangs")
def drain_is_a_preemption(m: pytest.MonkeyPatch) -> None:
    m.setattr(StepCore, "drain", lambda self: self.leave_wanted(idle=False))


@mutation(
    "M9: a hung leader exits also after it has left", schedule=schedules.a_hung_leader_is_asked_to_leave
)
def watching_ends_with_the_membership(m: pytest.MonkeyPatch) -> None:
    original = StepCore.heartbeat
    m.setattr(
        StepCore, "heartbeat", lambda self, *arguments: [] if self.ended else original(self, *arguments)
    )


@mutation("M9: so does any other rank", schedule=schedules.a_group_with_a_hung_rank_is_asked_to_leave)
def hung_rank_outlives_its_leader(m: pytest.MonkeyPatch) -> None:
    m.setattr(RankControlThread, "_end_if_hung", lambda self, limit_ms: None)


@mutation("M31: the others wait for a slower group", schedule=schedules.one_group_validates_twice_as_long)
def reports_of_work_are_ignored(m: pytest.MonkeyPatch) -> None:
    m.setattr(StallWatch, "hear_of_work", lambda self, report: None)


@mutation("M31: a newcomer displaces no busy group", schedule=schedules.a_group_returns_within_a_validation)
def a_newcomers_wait_counts(m: pytest.MonkeyPatch) -> None:
    m.setattr(Voting, "only_newcomers_wait", lambda self: False)
