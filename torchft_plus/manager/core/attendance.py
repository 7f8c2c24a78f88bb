"""Tracks whether a group is taking steps, or is busy, hung or leaving (rules M9, M10, M16). Pure."""

from __future__ import annotations

from enum import Enum, auto

from lighthouse.common.messages import AWAY, BUSY, FINISHED, Progress
from torchft_plus.pb import peer_pb2 as pb

LEAVE_PATIENCE_MS = 400
"""How long a group that was asked to leave waits for other groups, before it leaves without their answer."""
LOOK_MS = 100
SCRIPT_PHASE = "reduce"
RECOVERY_PHASE = "recover"
"""The phase of a joiner that waits for one of its own ranks. Unlike in a waiting phase, it can become overdue."""
MAX_BUSY_GRACE_MS = 5_000


class Intent(Enum):
    """Whether a group intends to keep training. The value only ever advances, in the order listed."""

    STAYING = auto()
    LEAVING = auto()
    """The group keeps taking steps until it may leave."""
    FINISHED = auto()
    """The group takes no more steps."""


class Attendance:
    """Tracks what a group's ranks do outside their steps, and derives the progress reported to the Lighthouse."""

    def __init__(self, ranks: int) -> None:
        self.training = Progress()
        """The last observed progress of the leader's training thread."""
        self.intent = Intent.STAYING
        self.change_wanted = False
        """The quorum is to end at the next boundary."""
        self.kept_back = False
        """The group wants to leave, but is kept in the quorum as the only holder of the state."""
        self.away = False
        """The group has left its quorum because it is busy."""
        self.activities: dict[int, str] = {}
        """The activity of each busy rank, such as saving or validating."""
        self.phases: dict[int, str] = {}
        """The name of each rank's running ``Manager.phase``. The other groups wait for it."""
        self.waiting_scripts: set[int] = set()
        """Ranks whose scripts are waiting for a result, under any quorum."""
        self.replaying: dict[int, int] = {}
        """Ranks that are replaying a recorded step, each with a number that changes with every step."""
        self._recovering: dict[int, int] = {}
        """The ``RankRecovery.Activity`` of the ranks that have one."""
        self._ranks = ranks
        self._unready: set[int] = set()
        """Ranks that have been busy and have not reached the end of a step since."""
        self._changes = 0
        """Added to the training thread's counter, so that the Lighthouse sees each phase change as progress."""

    @property
    def leaving(self) -> bool:
        """True if the group wants to be in no further quorum."""
        return self.intent is not Intent.STAYING

    @property
    def activity(self) -> str:
        """The activity of the first busy rank; empty if no rank is busy."""
        return next(iter(self.activities.values()), "")

    @property
    def phase_name(self) -> str:
        """The name of the first rank's running phase; empty if no rank is in one."""
        return next(iter(self.phases.values()), "")

    @property
    def waits_at_boundary(self) -> bool:
        """True if a rank of this joiner is waiting between two steps."""
        return pb.RankRecovery.WAITING in self._recovering.values()

    def progress_from(self, training: Progress) -> Progress:
        """Return the progress to report to the Lighthouse.

        A script that waits for other groups within a step does not count as stalled (rule L6).
        """
        if self.intent is Intent.FINISHED:
            phase = FINISHED
        elif self.away:
            phase = AWAY
        elif self.activities or self.phases:
            phase = BUSY
        elif self._recovering and [*self._recovering.values()] != [pb.RankRecovery.WAITING] * self._ranks:
            phase = RECOVERY_PHASE
        else:
            phase = SCRIPT_PHASE if self.waiting_scripts else training.phase
        return Progress(training.step, phase, training.counter + self._changes)

    def want_to_leave(self, finished: bool) -> None:
        """Record that the group was asked to leave or, if ``finished``, has taken its last step."""
        self.change_wanted = True
        if finished:
            self.intent = Intent.FINISHED
            self._changes += 1
        elif not self.leaving:
            self.intent = Intent.LEAVING

    def enter_quorum(self, others_hold: bool, alone: bool) -> None:
        """Decide whether a leaving group asks to end the quorum that it has just adopted.

        The only holder of the state stays so that joiners can fetch it, instead of ending every quorum (F35). Without
        joiners it asks again, because the quorum may predate its request to leave.
        """
        self.kept_back = self.leaving and not others_hold
        self.change_wanted = self.leaving and (others_hold or alone)

    def set_waiting(self, rank: int, waits: bool) -> None:
        """Record that a rank's script has started or stopped waiting for a result."""
        self._changes += 1
        (self.waiting_scripts.add if waits else self.waiting_scripts.discard)(rank)

    def set_recovery(self, rank: int, report: pb.RankRecovery) -> None:
        """Record that a joiner's rank has started or finished waiting at a boundary, loading state or replaying."""
        self._changes += 1
        self._recovering.pop(rank, None)
        self.replaying.pop(rank, None)
        if report.activity:
            self._recovering[rank] = report.activity
        if report.activity == pb.RankRecovery.REPLAYING:
            self.replaying[rank] = self._changes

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

    def look(self, place: object, holds: bool, now_ms: int, longest_ms: int) -> int:
        """Take a sample. Return the accumulated milliseconds, or 0 if the condition does not hold now.

        Args:
            place: The group's position. The count restarts when it changes.
            holds: Whether the condition holds now.
            now_ms: Monotonic time.
            longest_ms: The most that the interval since the last sample may add.
        """
        if place != self._place:
            self._place, self._total_ms = place, 0
        elif holds and self._looked_ms is not None:
            self._total_ms += min(now_ms - self._looked_ms, longest_ms)
        self._looked_ms = now_ms if holds else None
        return self._total_ms if holds else 0
