"""Bugs planted in the patience with processes that have only paused."""

from dataclasses import replace

import schedules

from lighthouse.core.pause_grace import PauseGrace
from mutations.registry import mutation
from torchft_plus.core.launch.policy.hangs import HangClocks
from torchft_plus.core.manager.control.control_thread import RankControlThread
from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.protocol.step_core import StepCore


@mutation("M27: a silent rank does not end its group", "waits")
def silent_rank_is_lost(m):
    m.setattr(LeaderControlThread, "_note_silence", lambda self: self.rank_lost("a rank is silent"))


@mutation("M27: ranks wait for a silent leader", "waits")
def silent_leader_is_lost(m):
    m.setattr(
        RankControlThread, "_leader_silent", lambda self, silent_ms: self.rank_lost("the leader is silent")
    )


@mutation("P14: the last holders get the watchdog's long limit", "waits")
def last_holder_gets_the_short_limit(m):
    original = HangClocks.__init__
    m.setattr(
        HangClocks,
        "__init__",
        lambda self, limits: original(self, replace(limits, hang_ms=limits.evicted_ms)),
    )


@mutation("P14: an evicted group is killed early only while another holder runs", "waits")
def every_evicted_group_is_expendable(m):
    original = HangClocks.advance
    m.setattr(
        HangClocks,
        "advance",
        lambda self, observation, is_over, now_ms: original(self, observation, True, now_ms),
    )


@mutation(
    "L12: groups that pause together continue together", schedule=schedules.the_groups_wake_one_after_another
)
def first_to_wake_trains_alone(m):
    m.setattr(PauseGrace, "hold_back", lambda self, plan: plan)


@mutation("M27: a paused leader blames nobody", schedule=schedules.all_pause_while_one_waits_for_another)
def own_pause_counts_against_others(m):
    m.setattr(StepCore, "was_paused", lambda self, duration_ms: None)
