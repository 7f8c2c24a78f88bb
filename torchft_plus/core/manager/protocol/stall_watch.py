"""Reports a group that has made no progress for the learned limit (rule M20). Pure.

The group reports ``resumed`` when all its ranks move, or any rank if it only waited. ``busy``, ``phase`` and compiling
suspend the limit, and moving data (M18) restarts it for a group that waits.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from lighthouse.common.deadlines import SLOWEST_GROUP
from lighthouse.common.messages import AWAY, BUSY, FINISHED, SILENT, WAITING_PHASES, Progress
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.protocol.attempt import Attempt, Phase
from torchft_plus.core.manager.protocol.common_work import UNNAMED, CommonWork
from torchft_plus.core.manager.protocol.effects import Outbox
from torchft_plus.core.manager.protocol.group_liveness import GroupLiveness, Stopwatch, busy_grace_ms
from torchft_plus.core.manager.protocol.membership import Membership, QuorumStatus
from torchft_plus.core.manager.protocol.rank_progress import Marks
from torchft_plus.core.manager.protocol.replica import Replica
from torchft_plus.core.manager.protocol.short_lists import first_few
from torchft_plus.core.manager.protocol.slow_work import COMPILING, SlowWork
from torchft_plus.core.manager.protocol.step_limit import StepLimit
from torchft_plus.core.manager.protocol.voting import Voting
from torchft_plus.pb import peer_pb2 as pb

_MAX_NAMED = 8
_SAVING = "saving"
"""The one activity that a group is known to have for itself."""


class _Stall(NamedTuple):
    """A stall that has been reported as ``overdue``."""

    marks: Marks
    """The ranks' marks at that report."""
    since_ms: int
    is_wait: bool
    """No rank was working: the group only waited for other groups."""


class _SlowStart(NamedTuple):
    """When slow work first began in a step."""

    step: int
    age_ms: int
    """The age of the step at that time."""


class StallWatch:
    """Learns the limit, emits ``overdue`` and ``resumed``, and decides whether the limit also applies to evictions."""

    def __init__(
        self, member: Membership, replica: Replica, liveness: GroupLiveness, voting: Voting, out: Outbox
    ) -> None:
        self._member = member
        self._replica = replica
        self._liveness = liveness
        self._out = out
        self._voting = voting
        # Read it through ``_work_of_step``, which replaces it in each new step.
        self._common = CommonWork(voting.attempt.step)
        self._limit = StepLimit(member.group.limit_floor_ms)
        # Measures the time without progress.
        self._still = Stopwatch()
        # Measures the time since the running step was first sampled.
        self._step_age = Stopwatch()
        # It may be from an earlier step, and then does not count.
        self._slow_since: _SlowStart | None = None
        # How long the group's own ranks had made no progress at the last sample.
        self._paused_ms = 0
        # Set from ``overdue`` until ``resumed``.
        self._overdue: _Stall | None = None

    @property
    def is_stuck(self) -> bool:
        """True if the group is overdue because of its own ranks."""
        return self._overdue is not None and bool(self._liveness.ranks.working())

    def step_posted(self, now_ms: int) -> None:
        """Start counting steps without waiting for a sample, since a fast loop takes many between two samples."""
        if self._replica.in_sync:
            self._limit.begin(self._replica.head.step, now_ms)

    def sample(self, attempt: Attempt, timeouts: Timeouts, now_ms: int) -> None:
        """Update the limit, and report a stall or its end. Call once per heartbeat interval."""
        member = self._member
        ranks = self._liveness.ranks
        self.follow_work(timeouts, now_ms)
        self._watch_slow_work(attempt, timeouts, now_ms)
        progress = member.position().progress
        # In these cases the group tells the Lighthouse that it is busy or away. It may still hang, so it is watched.
        is_in_step = (
            self._is_only_in(SlowWork.STALLED_BATCH, SlowWork.COMMON) or self._liveness.is_on_its_way_back
        )
        excused = progress.phase in (BUSY, AWAY, FINISHED) and not is_in_step
        works = not excused and progress.phase not in WAITING_PHASES
        waits = not excused and member.quorum_status is QuorumStatus.READY and attempt.since_ms is not None
        # Moving data restarts the count only for a group that waits (rule M18).
        place = (progress.counter, works or attempt.moved_ms)
        still_ms = self._still.sample(place, works or waits, now_ms, timeouts.heartbeat_timeout_ms)
        limit_ms = self._learn_limit(still_ms, works, timeouts, now_ms)

        if self._overdue is not None:
            if excused or self._has_ended(self._overdue):
                seconds = (now_ms - self._overdue.since_ms) / 1000
                self._overdue = None
                self._out.emit("resumed", step=self._replica.head.step, seconds=seconds)
        elif progress.phase == SILENT:
            self._overdue = _Stall(ranks.marks(), now_ms - timeouts.rank_silence_ms, is_wait=False)
            self._report(progress, timeouts.rank_silence_ms)
        elif still_ms >= limit_ms:
            self._overdue = _Stall(ranks.marks(), now_ms - still_ms, is_wait=not ranks.working())
            self._report(progress, limit_ms)

    # --- the limit, and stalls (rule M20) -------------------------------------------------------------------

    def _learn_limit(self, still_ms: int, works: bool, timeouts: Timeouts, now_ms: int) -> int:
        """Feed a sample to the limit, apply that to evictions if the run allows it, and return it."""
        replica = self._replica
        # A pause has ended by itself, so the limit must allow for the next one (F69).
        if still_ms < self._paused_ms:
            self._limit.paused(self._paused_ms)
        self._paused_ms = still_ms if works and not self._liveness.ranks.silent else 0
        self._limit.sample(replica.head.step if replica.in_sync else None, now_ms)
        limit_ms = self._limit.limit_ms(timeouts)
        self._liveness.limit_ms = limit_ms if replica.in_sync and self._evicts_early() else 0
        return limit_ms

    def _evicts_early(self) -> bool:
        """Return True if the user wants evictions at the limit, or if the other groups would compute the same step."""
        group = self._member.group
        if group.early_eviction != "auto":
            return group.early_eviction == "always"
        batch = self._member.batch
        others = len(self._member.names) - 1
        # The others must have room for the whole batch, or an eviction would change the result (rule M20).
        capacity = batch.max_micro_batches * min(others, batch.active_groups or others)
        has_room = not batch.max_micro_batches or capacity >= batch.shards
        return batch.shards > 0 and batch.top_up and has_room

    def _has_ended(self, stall: _Stall) -> bool:
        ranks = self._liveness.ranks
        if stall.is_wait:
            # A wait ends with any progress. A stuck rank that it has hidden is then reported in its turn.
            return ranks.marks() != stall.marks
        return ranks.all_moved(stall.marks)

    def _report(self, progress: Progress, limit_ms: int) -> None:
        """Emit ``overdue``, and tell the ranks."""
        step = self._replica.head.step
        behind = self._liveness.ranks.furthest_behind()
        what = f"{_named(behind)} made no progress" if behind else "this group has waited for other groups"
        reason = f"{what} for {limit_ms / 1000:g} s after step {step}"
        # The phases "busy" and "away" belong to the whole group, and would hide what the stalled rank is doing.
        is_masked = progress.phase in (BUSY, AWAY) and bool(behind)
        phase = self._liveness.ranks.threads[behind[0]].phase if is_masked else progress.phase
        if self._is_only_in(SlowWork.STALLED_BATCH):
            reason += ", in a batch that has stalled another group too, so it may take up to busy_timeout_ms"
        awaited = self._is_only_in(SlowWork.STALLED_BATCH) or self._liveness.ranks.has_rank_waiting()
        self._out.emit(
            "overdue",
            step=step,
            ranks=behind,
            phase=phase,
            limit_s=limit_ms / 1000,
            reason=reason,
            awaited=awaited,
        )
        self._out.tell(pb.Command(overdue=pb.OverdueCommand(step=step, limit_ms=limit_ms, ranks=behind)))

    # --- slow work that the others wait for (rule M20) ------------------------------------------------------

    def _watch_slow_work(self, attempt: Attempt, timeouts: Timeouts, now_ms: int) -> None:
        """Have the other groups wait for slow work, until ``busy_timeout_ms`` after its start in this step."""
        liveness = self._liveness
        age_ms = self._step_age.sample(attempt.step, True, now_ms, timeouts.heartbeat_timeout_ms)
        # The step began up to an interval before its first sample, and a top-up may come before the next.
        if age_ms + 2 * timeouts.heartbeat_interval_ms >= self._limit.least_ms(timeouts):
            liveness.stalled_batches.step_is_late(attempt.step)
        work = self._slow_work(attempt, now_ms)
        if work is not None:
            if self._slow_since is None or self._slow_since.step != attempt.step:
                self._slow_since = _SlowStart(attempt.step, age_ms)
            if age_ms - self._slow_since.age_ms >= self._member.group.busy_timeout_ms:
                work = None
        before = liveness.phase_name
        liveness.set_slow_work(work)
        if liveness.phase_name != before:
            self._out.emit("phase", step=self._replica.head.step, name=liveness.phase_name)

    def _slow_work(self, attempt: Attempt, now_ms: int) -> SlowWork | None:
        ranks = self._liveness.ranks
        if any(thread.phase == COMPILING for thread in ranks.threads):
            return SlowWork.COMPILING
        computes = attempt.phase is Phase.COMPUTING and bool(ranks.working())
        if computes and not ranks.silent and self._liveness.stalled_batches.computed_in == attempt.step:
            return SlowWork.STALLED_BATCH
        return SlowWork.COMMON if self.is_in_common_work(now_ms) else None

    def _is_only_in(self, *kinds: SlowWork) -> bool:
        """Return True if nothing but such work keeps the group from being evicted."""
        liveness = self._liveness
        is_declared = liveness.activities or liveness.phases or liveness.away
        return liveness.slow_work in kinds and not is_declared

    # --- work that all groups do (rule M31) -----------------------------------------------------------------

    def follow_work(self, timeouts: Timeouts, now_ms: int) -> None:
        """Note what the group is doing, and tell the others how long its earlier work in this step has taken."""
        common = self._work_of_step()
        member = self._member
        name = self._present_work()
        if name != common.running:
            common.change_to(name, now_ms, self._least_reported_ms(common.running, timeouts))
        if member.in_force() and member.hellos:
            for report in common.take_reports(member.quorum.id):
                member.send(pb.PeerFrame(moving=report))

    def hear_of_work(self, report: pb.PeerMoving) -> None:
        """Record how long some work has taken another group in the running step."""
        self._work_of_step().hear(report)

    def is_in_common_work(self, now_ms: int) -> bool:
        """Return True if the groups that wait for this one are to keep waiting."""
        common = self._work_of_step()
        if common.running is None or self._liveness.ranks.silent:
            return False
        # A group that has just returned has skipped the work, so its wait does not show that this one is slow.
        is_unjudged = common.running not in (UNNAMED, _SAVING) and self._voting.only_newcomers_wait()
        return is_unjudged or common.is_in_time(now_ms)

    def _work_of_step(self) -> CommonWork:
        if self._common.step != self._voting.attempt.step:
            self._common = CommonWork(self._voting.attempt.step)
        return self._common

    def _present_work(self) -> str | None:
        """Return the name of the work that the other groups may be doing too, or None."""
        liveness = self._liveness
        attempt = self._voting.attempt
        # The others wait for a phase in any case.
        if liveness.phases or liveness.away or not self._replica.in_sync:
            return None
        if liveness.activities:
            return liveness.activity
        # A top-up is this group's work alone.
        is_first_pass = attempt.phase is Phase.COMPUTING and not attempt.round
        return UNNAMED if is_first_pass and liveness.ranks.working() else None

    def _least_reported_ms(self, name: str | None, timeouts: Timeouts) -> float:
        """Return the duration from which the slowest group could exceed its usual limit."""
        if name != UNNAMED:
            return busy_grace_ms(timeouts) / SLOWEST_GROUP
        usual_ms = self._limit.usual_step_ms()
        if usual_ms is None and self._member.group.windowed:
            return math.inf  # A window is long by design.
        return max(self._limit.least_ms(timeouts) / SLOWEST_GROUP, 2 * (usual_ms or 0))


def _named(ranks: list[int]) -> str:
    return f"rank {ranks[0]} has" if len(ranks) == 1 else f"ranks {first_few(ranks, _MAX_NAMED)} have"
