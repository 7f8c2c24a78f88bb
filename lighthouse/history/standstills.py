"""Finds the periods in which no group trained, because too few were present. Pure and bounded.

A long gap between two commits is not enough: a slow step, an evaluation or a checkpoint makes one too.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.absences import KEPT, Absences
from lighthouse.history.event import Event
from lighthouse.history.nodes import Nodes
from lighthouse.history.stalls import NOISE_S
from lighthouse.history.step_unit import StepUnit
from lighthouse.history.timeline import Failure
from lighthouse.history.units import first_few

END_NOISE_S = 10.0
"""A run that ends this soon after it has lost its groups has only been shutting down."""
_STOP_NOISE_S = 120.0
"""The same for groups that were asked to leave. After a stop, the launcher still waits for workers and hosts."""
_DEPARTURES = ("left", "end", "fatal", "crashed", "catching_up", "exit", "killing", "lost", "host")


@dataclass(frozen=True, slots=True)
class Standstill:
    """A period after ``step`` in which no group could train."""

    step: int
    seconds: float
    cause: str
    """Why the groups were absent; empty if the logs do not say."""


@dataclass(slots=True)
class _Shortage:
    """What is known about a standstill that has not ended."""

    since: float
    """When the groups last did useful work."""
    departed_at: float
    """When the last group departed, or had completed the save with which it left."""
    too_few: str
    """Describes the shortage if some groups were still present."""
    is_intended: bool
    """The groups were finishing, or the run was being stopped."""
    noise_s: float
    """For how long after ``departed_at`` the run may only be shutting down."""
    failures: dict[str, Failure] = field(default_factory=dict[str, Failure])
    why_queued: str = ""


class Standstills:
    """Follows which groups are able to train. Pass each event to ``absences`` and ``nodes`` first."""

    def __init__(self, absences: Absences, nodes: Nodes) -> None:
        self._absences = absences
        self._nodes = nodes
        self._ended: deque[Standstill] = deque(maxlen=KEPT)
        self._count = 0
        self._total_s = 0.0
        self._longest: Standstill | None = None
        self._present: set[str] = set()
        """The groups that have the newest state."""
        self._incarnations: dict[str, str] = {}
        self._with_successor: set[str] = set()
        """The groups that have two processes. One of them leaves without taking the group away."""
        self._members: tuple[str, ...] = ()
        self._quorum_id = 0
        self._needed = 1
        self._has_launcher = False
        self._is_ending = False
        """Since the last commit, a script has reached its end, or a group was asked to stop."""
        self._asked_to_leave: set[str] = set()
        """Such a group completes its step first, so this outlasts a commit."""
        self._leavers: set[str] = set()
        """The groups that have left in order since the last commit, before any shortage. They may still be saving."""
        self._last_commit: Event | None = None
        self._was_working = False
        """Since the last commit, a group has been busy with something other than a step."""
        self._shortage: _Shortage | None = None

    def add(self, event: Event) -> None:
        """Process one event."""
        self._follow_intent(event)
        if event.kind == "commit":
            self._commit(event)
        elif event.kind == "over" and event.fields.get("finished"):
            self._last_commit = None  # Any later step belongs to another run.
            self._shortage = None
        else:
            were_present = len(self._present)
            self._follow_presence(event)
            self._note_shortage(event, were_present)

    def ongoing(self, now_s: float) -> Standstill | None:
        """Return the standstill that has not ended by this Unix time, unless it is too short to be certain."""
        return next(iter(self._at_end(now_s)), None)

    def listed(self, unfinished_at: float | None) -> list[Standstill]:
        """Return the recent standstills in order. For a run that has not finished, pass the time of its end."""
        return [*self._ended, *self._at_end(unfinished_at)][-KEPT:]

    def reservations(self, unfinished_at: float | None, unit: StepUnit) -> list[Reservation]:
        """Return one reservation for all standstills, if there were any. See ``listed``."""
        last = self._at_end(unfinished_at)
        candidates = last if self._longest is None else [self._longest, *last]
        if not candidates:
            return []
        longest = max(candidates, key=lambda one: one.seconds)
        text = f"{longest.seconds:.1f} s after {unit.name(longest.step)}"
        if longest.cause:
            text += f" ({longest.cause})"
        count = self._count + len(last)
        if count > 1:
            total_s = self._total_s + sum(one.seconds for one in last)
            text = f"{total_s:.1f} s in {count} periods, of which the longest was {text}"
        return [Reservation(Code.STANDSTILL, f"no group trained for {text}")]

    def _follow_intent(self, event: Event) -> None:
        self._has_launcher |= event.replica_id == "launcher"
        if event.kind == "end" and event.fields.get("done"):
            self._is_ending = True
        elif event.kind == "stopping" or (event.kind == "ordered" and event.text("order") == "stop"):
            self._is_ending = True
            self._asked_to_leave.add(event.subject)
        elif event.kind in ("spawn", "start"):
            self._asked_to_leave.discard(event.subject)
            self._leavers.discard(event.subject)
        elif event.kind == "left" and self._shortage is None:
            self._leavers.add(event.subject)
        elif event.kind in ("busy", "phase"):
            self._was_working = True

    def _follow_presence(self, event: Event) -> None:
        group = event.subject
        if event.kind == "start" and event.group_rank == 0:
            self._needed = max(self._needed, event.integer("min_replica_size"))
            if self._has_launcher:
                self._incarnations[group] = event.text("incarnation")
            else:  # A killed process logs nothing.
                self._present.discard(group)
        elif event.kind == "run":
            self._needed = max(self._needed, event.integer("min_replicas"))
        elif event.kind == "fixed_split":
            self._needed = max(self._needed, event.integer("needed_groups"))
        elif event.kind == "in_sync":
            self._present.add(group)
        elif event.kind == "quorum" and event.integer("quorum_id") > self._quorum_id:
            self._take_quorum(event)
        elif event.kind in _DEPARTURES and group not in self._with_successor:
            current = self._incarnations.get(group, "")
            is_stale = bool(current) and event.text("incarnation") not in ("", current)
            if not is_stale:
                self._present.discard(group)

    def _take_quorum(self, quorum: Event) -> None:
        self._quorum_id = quorum.integer("quorum_id")
        self._members = quorum.texts("members")
        self._with_successor |= self._succeeded()
        if quorum.fields.get("reload"):
            self._present.clear()
        elif self._members:
            self._present &= {name.removesuffix("+") for name in self._members}

    def _succeeded(self) -> set[str]:
        return {name.removesuffix("+") for name in self._members if name.endswith("+")}

    def _note_shortage(self, event: Event, were_present: int) -> None:
        if self._last_commit is None:  # Training has not begun.
            return
        present = len(self._present)
        # The other groups' commits of the last step may still be on their way, so only a departure counts.
        if self._shortage is None and present < min(self._needed, were_present):
            # An evaluation or a checkpoint before the groups' departure is no part of the standstill.
            since = event.time if self._was_working else self._last_commit.time
            too_few = f"only {present} of the {self._needed} groups that a step needs remained"
            noise_s = _STOP_NOISE_S if event.subject in self._asked_to_leave else END_NOISE_S
            self._shortage = _Shortage(
                since, event.time, too_few if present else "", self._is_ending, noise_s
            )
            self._shortage.failures = self._absences.open_failures()
            self._shortage.why_queued = self._nodes.why_lacking(())
        if (shortage := self._shortage) is None:
            return
        if event.kind == "scheduler":
            shortage.why_queued = shortage.why_queued or self._nodes.why_lacking(())
        elif event.kind == "end" and event.fields.get("done"):
            shortage.is_intended = True
        elif event.kind == "spawn":
            shortage.is_intended = False
        elif event.kind in ("saved", "end", "exit") and event.subject in self._leavers:
            shortage.departed_at = max(shortage.departed_at, event.time)
        # A later failure of a group replaces its first one in ``absences``.
        if (failure := self._absences.open_failure(event.subject)) is not None:
            shortage.failures.setdefault(event.subject, failure)

    def _commit(self, commit: Event) -> None:
        last = self._last_commit
        # The logs of several hosts are only roughly in order.
        is_new = last is None or _position(commit) > _position(last)
        if is_new:
            if last is not None and self._shortage is not None:
                self._end_shortage(self._shortage, last, commit)
            self._last_commit = commit
            self._shortage = None
            self._is_ending = False
            self._leavers.clear()
            self._was_working = False
            self._with_successor = self._succeeded()
        if commit.did_its_part:
            self._present.add(commit.replica_id)

    def _end_shortage(self, shortage: _Shortage, last: Event, commit: Event) -> None:
        # The step itself was training. With DiLoCo it is a whole window.
        normal_s = self._absences.stalls.normal_s or 0.0
        seconds = commit.time - shortage.since - normal_s
        # If one quorum has committed both steps, no group was missing in between.
        is_same_quorum = commit.integer("quorum_id") == last.integer("quorum_id")
        if is_same_quorum or seconds <= NOISE_S:
            return
        standstill = Standstill(last.integer("step"), seconds, _cause_of(shortage))
        self._ended.append(standstill)
        self._count += 1
        self._total_s += seconds
        if self._longest is None or seconds > self._longest.seconds:
            self._longest = standstill

    def _at_end(self, time: float | None) -> list[Standstill]:
        shortage = self._shortage
        if time is None or shortage is None or self._last_commit is None:
            return []
        if shortage.is_intended or time - shortage.departed_at <= shortage.noise_s:
            return []
        return [
            Standstill(self._last_commit.integer("step"), time - shortage.departed_at, _cause_of(shortage))
        ]


def _position(commit: Event) -> tuple[int, int]:
    return commit.integer("quorum_id"), commit.integer("step")


def _cause_of(shortage: _Shortage) -> str:
    failures = first_few([failure.what for _, failure in sorted(shortage.failures.items())], 3)
    is_queue_news = shortage.why_queued not in failures
    queued = f"hosts were awaited: {shortage.why_queued}" if is_queue_news else ""
    return "; ".join(filter(None, (failures, shortage.too_few, queued)))
