"""Whether a group attends to its steps: it may be busy, hang, or want to leave (rules M9, M10, M16). Pure."""

from __future__ import annotations

from enum import Enum, auto

from lighthouse.common.messages import AWAY, BUSY, FINISHED, Progress
from torchft_plus.pb import peer_pb2 as pb

LEAVE_PATIENCE_MS = 400
"""So long a group that was told to leave waits for others, before it goes without their answer."""
LOOK_MS = 100
SCRIPT_PHASE = "reduce"
RECOVERY_PHASE = "recover"
"""The phase of a joiner that waits for one of its own ranks. It is no waiting phase, so the group can become overdue."""
MAX_BUSY_GRACE_MS = 5_000


class Intent(Enum):
    """Whether a group wants to go on. It only moves down this list."""

    STAYING = auto()
    LEAVING = auto()
    """It takes steps until it may go."""
    FINISHED = auto()
    """It takes no more steps."""


class Attendance:
    """What the ranks of a group do beside their steps, and what the Lighthouse is told of that."""

    def __init__(self, ranks: int) -> None:
        self.training = Progress()
        """What the leader's training thread was last seen to do."""
        self.intent = Intent.STAYING
        self.change_wanted = False
        """The quorum is to end at the next boundary."""
        self.kept_back = False
        """The group wants to leave, and is in a quorum all the same, as the only one with the state."""
        self.away = False
        """The group has left its quorum because it is busy."""
        self.activities: dict[int, str] = {}
        """What busy ranks do in place of steps."""
        self.waiting_scripts: set[int] = set()
        """Ranks whose scripts wait for a result, under whatever quorum."""
        self.replaying: dict[int, int] = {}
        """Ranks that replay a recorded step, each with a number that is new for every step."""
        self._recovering: dict[int, int] = {}
        """The ``RankRecovery.Activity`` of the ranks that have one."""
        self._ranks = ranks
        self._unready: set[int] = set()
        """Ranks that have been busy, and have not come to the end of a step since."""
        self._changes = 0
        """This is added to the training thread's counter, so that the Lighthouse sees each new phase as progress."""

    @property
    def leaving(self) -> bool:
        """True if the group wants to be in no further quorum."""
        return self.intent is not Intent.STAYING

    @property
    def activity(self) -> str:
        """What a rank does in place of steps; empty if none does."""
        return next(iter(self.activities.values()), "")

    def progress_from(self, training: Progress) -> Progress:
        """What the Lighthouse is told. A script that waits for others within a step does not stand still (rule L6)."""
        if self.intent is Intent.FINISHED:
            phase = FINISHED
        elif self.away:
            phase = AWAY
        elif self.activities:
            phase = BUSY
        elif self._recovering and [*self._recovering.values()] != [pb.RankRecovery.WAITING] * self._ranks:
            phase = RECOVERY_PHASE
        else:
            phase = SCRIPT_PHASE if self.waiting_scripts else training.phase
        return Progress(training.step, phase, training.counter + self._changes)

    def want_to_leave(self, finished: bool) -> None:
        """The group is told to leave, or has taken its last step."""
        self.change_wanted = True
        if finished:
            self.intent = Intent.FINISHED
            self._changes += 1
        elif not self.leaving:
            self.intent = Intent.LEAVING

    def enter_quorum(self, others_hold: bool, alone: bool) -> None:
        """A leaver that alone holds the state lets joiners fetch it, and does not end each quorum (F35).

        Without joiners it asks again, because the quorum may be older than its wish to leave.
        """
        self.kept_back = self.leaving and not others_hold
        self.change_wanted = self.leaving and (others_hold or alone)

    def set_waiting(self, rank: int, waits: bool) -> None:
        """The script of a rank begins or ends to wait for a result."""
        self._changes += 1
        (self.waiting_scripts.add if waits else self.waiting_scripts.discard)(rank)

    def set_recovery(self, rank: int, report: pb.RankRecovery) -> None:
        """A rank of a joiner begins to wait at a boundary, to load the state or to replay a step, or is done with that."""
        self._changes += 1
        self._recovering.pop(rank, None)
        self.replaying.pop(rank, None)
        if report.activity:
            self._recovering[rank] = report.activity
        if report.activity == pb.RankRecovery.REPLAYING:
            self.replaying[rank] = self._changes

    def set_activity(self, rank: int, activity: str) -> None:
        """A rank begins an activity or, with an empty one, ends it."""
        self._changes += 1
        self.activities.pop(rank, None)
        if activity:
            self.activities[rank] = activity
            self._unready.add(rank)

    def go_away(self) -> None:
        """Quorums are to be formed without this group."""
        self.away = True
        self._changes += 1

    def set_ready(self, rank: int) -> None:
        """A rank needs a quorum. The group is back once all do: before that, others would wait while it computes."""
        self.activities.pop(rank, None)
        self._unready.discard(rank)
        if self.away and not self._unready:
            self.away = False
            self._changes += 1


class Stopwatch:
    """Adds up for how long a condition has held, from looks at it. A pause of this process counts as one look."""

    def __init__(self) -> None:
        self._place: object = None
        self._looked_ms: int | None = None
        self._total_ms = 0

    def look(self, place: object, holds: bool, now_ms: int, longest_ms: int) -> int:
        """Milliseconds so far; 0 if it does not hold now.

        Args:
            place: where the group is; at another one the count begins anew.
            holds: the condition, now.
            now_ms: monotonic time.
            longest_ms: the time since the last look counts up to this.
        """
        if place != self._place:
            self._place, self._total_ms = place, 0
        elif holds and self._looked_ms is not None:
            self._total_ms += min(now_ms - self._looked_ms, longest_ms)
        self._looked_ms = now_ms if holds else None
        return self._total_ms if holds else 0
