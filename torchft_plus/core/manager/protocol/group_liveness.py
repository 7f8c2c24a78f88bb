"""Tracks whether a group is taking steps, or is busy, hung or leaving (rules M9, M10, M16, M19, M21, M27). Pure."""

from __future__ import annotations

from enum import Enum, auto

from lighthouse.common.messages import AWAY, BUSY, FINISHED, MAX_NAMED_RANKS, SILENT, WAITING_PHASES, Progress
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.protocol.rank_progress import RankProgress
from torchft_plus.core.manager.protocol.slow_work import COMPILING, SlowWork, StalledBatches
from torchft_plus.pb import peer_pb2 as pb

_BUSY_GRACE_MS = 5_000
"""The wait for a group that saves or validates, beyond four times as long as another group took for the same. Then the
others continue without it.
"""
LEAVE_PATIENCE_MS = 400
"""How long a group that was asked to leave waits for other groups, before it leaves without their answer."""
LOOK_MS = 100
"""How often a group that was asked to leave checks whether it is only waiting."""
SCRIPT_PHASE = "reduce"
"""The phase of a group in which a rank's script waits for a result."""
RECOVERY_PHASE = "recover"
"""The phase of a joiner that waits for one of its own ranks. Unlike in a waiting phase, it can become overdue."""


def busy_grace_ms(timeouts: Timeouts) -> int:
    """Return how long a busy group may keep the others waiting (rule M9)."""
    return min(_BUSY_GRACE_MS, timeouts.timeout_ms // 4)


class Intent(Enum):
    """Whether a group intends to keep training. The value only ever advances, in the order listed."""

    STAYING = auto()
    LEAVING = auto()
    """The group keeps taking steps until it may leave."""
    FINISHED = auto()
    """The group takes no more steps."""


class GroupLiveness:
    """Tracks what a group's ranks do outside their steps, and derives the progress reported to the Lighthouse."""

    def __init__(self, ranks: int) -> None:
        self.ranks = RankProgress(ranks)
        self.limit_ms = 0
        """The value of ``Progress.limit_ms`` to report."""
        self.intent = Intent.STAYING
        self.drained = False
        """An operator has ordered the group to leave, once another group can continue without it."""
        self.successor_is_ready = False
        """The last commit of this quorum has shown that the group's successor can take over (rule M26)."""
        self.relieved = False
        """The drained group's quorum ended with a step that a staying holder committed. Reset by the next quorum."""
        self.others_stay = False
        """In the last commit this group has announced that it leaves, and a holder has not. Reset by the next quorum."""
        self.change_wanted = False
        """This group's next block asks to end the quorum after that step. Only ``enter_quorum`` clears it."""
        self.kept_back = False
        """The group wants to leave, but is kept in the quorum as the only holder of the state."""
        self.away = False
        """The group has left its quorum because it is busy. Cleared once every rank needs a quorum again."""
        self.activities: dict[int, str] = {}
        """The activity of each busy rank, such as saving or validating."""
        self.phases: dict[int, str] = {}
        """The name of each rank's running ``Manager.phase``. The other groups wait for it."""
        self.slow_work: SlowWork | None = None
        self.stalled_batches = StalledBatches()
        self.replaying: dict[int, int] = {}
        """Ranks that are replaying a recorded step, each with a number that changes with every step."""
        self._replays = 0
        self._unready: set[int] = set()
        """Ranks that have been busy and have not reached the end of a step since."""
        self._changes = 0
        """Added to the ranks' counters, so that the Lighthouse sees each phase change as progress."""
        self._counted = self.ranks.marks()
        """The ranks' marks when the reported counter last followed them."""
        self._was_working = False

    @property
    def leaving(self) -> bool:
        """True if the group wants to be in no further quorum."""
        return self.relieved or self.intent is not Intent.STAYING

    @property
    def activity(self) -> str:
        """The activity of the first busy rank; empty if no rank is busy."""
        return next(iter(self.activities.values()), "")

    @property
    def phase_name(self) -> str:
        """The name of the first rank's running phase; empty if no rank is in one."""
        if self.phases:
            return next(iter(self.phases.values()))
        return COMPILING if self.slow_work is SlowWork.COMPILING else ""

    @property
    def extends_step(self) -> bool:
        """True if the other groups are to wait for this one beyond their deadlines."""
        return bool(self.phases or self.slow_work) and not self.ranks.silent

    @property
    def is_on_its_way_back(self) -> bool:
        """True if the group is still away after its last activity, because a rank is computing the next step."""
        return self.away and not (self.activities or self.extends_step) and bool(self.ranks.working())

    def progress(self, in_force: bool) -> Progress:
        """Return the progress to report to the Lighthouse (rule M19).

        In a quorum, the progress of any rank counts. Outside of one, all working ranks must have moved, so that an
        evicted group does not return while one of them is still stuck.
        """
        ranks = self.ranks
        behind = ranks.furthest_behind()
        phase = self._phase(behind)
        working = phase not in (*WAITING_PHASES, BUSY, AWAY, FINISHED)
        # The reported counter stands still only for a working group outside a quorum, of which a rank is stuck (F67).
        still_working = working and self._was_working
        if in_force or not still_working or ranks.all_moved(self._counted):
            self._counted = ranks.marks()
        self._was_working = working
        named = tuple(behind[:MAX_NAMED_RANKS]) if working and len(ranks.threads) > 1 else ()
        return Progress(
            ranks.threads[0].step, phase, sum(self._counted) + self._changes, self.limit_ms, named
        )

    def _phase(self, behind: list[int]) -> str:
        """Return the phase to report for the whole group. ``behind`` has the ranks that are furthest behind."""
        if self.intent is Intent.FINISHED:
            return FINISHED
        if self.ranks.silent:
            return SILENT
        if self.away:
            return AWAY
        if self.activities or self.extends_step:
            return BUSY
        if behind:
            return RECOVERY_PHASE if self.ranks.recovering else self.ranks.threads[behind[0]].phase
        return SCRIPT_PHASE if self.ranks.waiting_scripts else self.ranks.threads[0].phase

    def want_to_leave(self, finished: bool) -> None:
        """Record that the group was asked to leave or, if ``finished``, has taken its last step."""
        self.change_wanted = True
        if finished:
            self.intent = Intent.FINISHED
            self._changes += 1
        elif self.intent is Intent.STAYING:
            self.intent = Intent.LEAVING

    def staying_holder_committed(self, quorum_ends: bool) -> None:
        """Let a drained group leave if the quorum ends with this step, or else ask to end it with the next."""
        self.change_wanted = True
        self.relieved = quorum_ends

    def enter_quorum(self, others_hold: bool, alone: bool) -> None:
        """Decide whether a leaving group asks to end the quorum that it has just adopted.

        The only holder of the state stays so that joiners can fetch it, instead of ending every quorum (F35). Without
        joiners it asks again, because the quorum may predate its request to leave.
        """
        self.relieved = False
        self.successor_is_ready = False
        self.others_stay = False
        self.kept_back = self.leaving and not others_hold
        self.change_wanted = self.leaving and (others_hold or alone)

    def set_recovery(self, rank: int, report: pb.RankRecovery) -> None:
        """Record that a joiner's rank has started or finished waiting at a boundary, loading state or replaying."""
        self.ranks.set_recovery(rank, report.activity)
        self.replaying.pop(rank, None)
        if report.activity == pb.RankRecovery.REPLAYING:
            self._replays += 1
            self.replaying[rank] = self._replays

    def set_activity(self, rank: int, activity: str) -> None:
        """Record that a rank has started an activity, or has finished it if ``activity`` is empty."""
        self._changes += 1
        self.activities.pop(rank, None)
        if activity:
            self.activities[rank] = activity
            self._unready.add(rank)

    def set_phase(self, rank: int, name: str) -> None:
        """Record that a rank has entered a phase, or has left it if ``name`` is empty."""
        self._changes += 1
        if name:
            self.phases[rank] = name
        else:
            self.phases.pop(rank, None)

    def set_slow_work(self, work: SlowWork | None) -> None:
        """Record why the group is slow, if it is. The end of a compilation is progress."""
        if self.slow_work is SlowWork.COMPILING and work is not SlowWork.COMPILING:
            self._changes += 1
        self.slow_work = work

    def set_silent(self, ranks: frozenset[int]) -> None:
        """Record which ranks are connected but send no heartbeats."""
        if ranks != self.ranks.silent:
            self._changes += 1
        self.ranks.set_silent(ranks)

    def go_away(self) -> None:
        """Mark the group as away, so that quorums form without it."""
        self.away = True
        self._changes += 1

    def set_ready(self, rank: int) -> None:
        """Record that a rank needs a quorum.

        The group returns only when all its ranks do. Any earlier, the other groups would wait while it computes.
        """
        self.activities.pop(rank, None)
        self._unready.discard(rank)
        if self.away and not self._unready:
            self.away = False
            self._changes += 1


class Stopwatch:
    """Accumulates how long a condition has held, by sampling it. A pause of this process counts as one interval."""

    def __init__(self) -> None:
        self._place: object = None
        self._looked_ms: int | None = None
        self._total_ms = 0

    def sample(self, place: object, holds: bool, now_ms: int, longest_ms: int) -> int:
        """Take a sample. Return the accumulated milliseconds, or 0 if the condition does not hold now.

        Args:
            place: The group's position. The count restarts when it changes.
            holds: Whether the condition holds now.
            now_ms: Monotonic time.
            longest_ms: The most that the interval since the last sample may add.
        """
        if place != self._place:
            self._place = place
            self._total_ms = 0
        elif holds and self._looked_ms is not None:
            self._total_ms += min(now_ms - self._looked_ms, longest_ms)
        self._looked_ms = now_ms if holds else None
        return self._total_ms if holds else 0
