"""Reports a group that has made no progress for the learned limit (rule M20). Pure.

The group reports ``resumed`` when all its ranks move, or any rank if it only waited. ``busy`` and ``phase`` suspend the
limit, and moving data (M18) restarts it for a group that waits.
"""

from __future__ import annotations

from lighthouse.common.messages import AWAY, BUSY, FINISHED, WAITING_PHASES, Progress
from lighthouse.common.timeouts import Timeouts
from torchft_plus.manager.core.attempt import Attempt
from torchft_plus.manager.core.attendance import Attendance, Stopwatch
from torchft_plus.manager.core.effects import Outbox
from torchft_plus.manager.core.membership import Membership, Standing
from torchft_plus.manager.core.rank_progress import Marks
from torchft_plus.manager.core.replica import Replica
from torchft_plus.manager.core.step_limit import StepLimit
from torchft_plus.pb import peer_pb2 as pb

_MAX_NAMED = 8


class StallWatch:
    """Learns the limit, emits ``overdue`` and ``resumed``, and decides whether the limit also applies to evictions."""

    def __init__(self, member: Membership, replica: Replica, attendance: Attendance, out: Outbox) -> None:
        self._member, self._replica, self._attendance, self._out = member, replica, attendance, out
        self._limit = StepLimit(member.group.limit_floor_ms)
        self._still = Stopwatch()
        self._paused_ms = 0
        """How long the group's own ranks had made no progress at the last sample."""
        self._overdue: tuple[Marks, int, bool] | None = None
        """From ``overdue`` until ``resumed``: the ranks' marks, when the stall began, and whether it was only a wait."""

    @property
    def is_stuck(self) -> bool:
        """True if the group is overdue because of its own ranks."""
        return self._overdue is not None and bool(self._attendance.ranks.working())

    def step_posted(self, now_ms: int) -> None:
        """Start counting steps without waiting for a sample, since a fast loop takes many between two samples."""
        if self._replica.in_sync:
            self._limit.begin(self._replica.head.step, now_ms)

    def sample(self, attempt: Attempt, timeouts: Timeouts, now_ms: int) -> None:
        """Take a sample. Call once per heartbeat interval."""
        member, replica, ranks = self._member, self._replica, self._attendance.ranks
        progress = member.position().progress
        excused = progress.phase in (BUSY, AWAY, FINISHED)
        works = not excused and progress.phase not in WAITING_PHASES
        waits = not excused and member.standing is Standing.READY and attempt.since_ms is not None
        place = (progress.counter, works or attempt.moved_ms)
        still_ms = self._still.sample(place, works or waits, now_ms, timeouts.heartbeat_timeout_ms)
        if still_ms < self._paused_ms:
            self._limit.paused(self._paused_ms)
        self._paused_ms = still_ms if works else 0
        self._limit.sample(replica.head.step if replica.in_sync else None, now_ms)
        limit_ms = self._limit.limit_ms(timeouts)
        self._attendance.limit_ms = limit_ms if replica.in_sync and self._evicts_early() else 0
        if self._overdue is not None:
            marks, since_ms, waited = self._overdue
            # A wait ends with any progress. A stuck rank that it has hidden is then reported in its turn.
            if excused or (ranks.marks() != marks if waited else ranks.all_moved(marks)):
                self._overdue = None
                self._out.emit("resumed", step=replica.head.step, seconds=(now_ms - since_ms) / 1000)
        elif still_ms >= limit_ms:
            self._overdue = (ranks.marks(), now_ms - still_ms, not ranks.working())
            self._report(progress, limit_ms)

    def _report(self, progress: Progress, limit_ms: int) -> None:
        step, behind = self._replica.head.step, self._attendance.ranks.furthest_behind()
        what = f"{_named(behind)} made no progress" if behind else "this group has waited for other groups"
        reason = f"{what} for {limit_ms / 1000:g} s after step {step}"
        self._out.emit(
            "overdue", step=step, ranks=behind, phase=progress.phase, limit_s=limit_ms / 1000, reason=reason
        )
        self._out.tell(pb.Command(overdue=pb.OverdueCommand(step=step, limit_ms=limit_ms, ranks=behind)))

    def _evicts_early(self) -> bool:
        """Return True if the user wants evictions at the limit, or if the other groups would compute the same step."""
        group = self._member.group
        if group.early_eviction != "auto":
            return group.early_eviction == "always"
        batch, others = group.batch, len(self._member.names) - 1
        capacity = batch.max_micro_batches * min(others, batch.active_groups or others)
        return batch.shards > 0 and batch.top_up and (not batch.max_micro_batches or capacity >= batch.shards)


def _named(ranks: list[int]) -> str:
    if len(ranks) == 1:
        return f"rank {ranks[0]} has"
    more = f" and {len(ranks) - _MAX_NAMED} more" if len(ranks) > _MAX_NAMED else ""
    return f"ranks {', '.join(map(str, ranks[:_MAX_NAMED]))}{more} have"
