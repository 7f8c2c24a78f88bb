"""A run over time: curves, group states, time by cause, and slow groups. Pure, with bounded memory.

The time between commits is attributed to these causes, where a normal step is the median of the last 20:

- "the start": everything before the first commit.
- "changes of the quorum": the excess of a step that took over 1.5 normal steps, if a group was lost or a quorum
  revoked in it.
- "saving or validating": the same excess if a group was busy, plus the share of groups that are busy while others
  train.
- "slow steps": the same excess, if the events give no reason.
- "skipped steps": steps committed as a skip.
- "steps taken again": steps that had already been committed before the state was lost.
- "useful": of the remaining time, the share of groups that are training.
- "catching up": the share of groups that are joining or catching up.
- "groups that are down": the share of groups that are starting, restarting, frozen or lost, or have left.
- "windows that did not count": with DiLoCo or LocalSGD, the share of groups that are training again at a sync, but do not
  contribute to it.

With a constant batch, an absence makes the steps longer instead of smaller. The time of a normal step with all groups is
then useful, and the rest goes to the causes of the absent groups. A returning group is catching up until it has proved itself.

Speeds, "goodput now" and the time left cover the last 20 steps. Live views also count an overdue step, so that a
stalled run does not look healthy.
"""

from __future__ import annotations

import statistics
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field, replace

from lighthouse.history.event import Event
from lighthouse.history.exits import is_end_of_data
from lighthouse.history.faults import crash_message
from lighthouse.history.lost_steps import LostSteps
from lighthouse.history.marks import KEPT, Mark, mark_of
from lighthouse.history.phases import OF_A_RECOVERY, Phases
from lighthouse.history.progress import Activity, RunProgress, loss_of
from lighthouse.history.slowdown import lengthens_steps, longest_stretch, without_absence
from lighthouse.history.step_unit import StepUnit
from lighthouse.history.stragglers import SLOW_SHARE, Stragglers

_JITTER = 0.2
"""While a spare stands in, a step that is longer by less than this share is not charged to the absence."""
MOST_POINTS = 399
"""An odd number, because all but the first are merged in pairs."""
RECENT_STEPS = 20
_STALL = 1.5
"""A step that takes more than this many normal steps counts its excess as lost time."""
_IDLE_AFTER_S = 2.0
_STATES = 50
_DECISIONS = 200
USEFUL = "useful"
_AWAY = {
    Activity.CATCHING_UP: "catching up",
    Activity.JOINING: "catching up",
    Activity.BUSY: "saving or validating",
}


@dataclass(slots=True)
class Point:
    """A point of the curves, which covers one or more consecutive committed steps."""

    time: float
    step: int
    steps: int
    seconds: float
    useful_s: float
    tokens: float
    loss: float | None
    members: int
    """The lowest contributor count among these steps."""

    def merge(self, later: Point) -> None:
        """Merge the following point into this one."""
        self.time, self.step, self.members = later.time, later.step, min(self.members, later.members)
        if self.loss is None or later.loss is None:
            self.loss = later.loss
        else:
            self.loss += (later.loss - self.loss) * later.steps / (self.steps + later.steps)
        self.steps += later.steps
        self.seconds += later.seconds
        self.useful_s += later.useful_s
        self.tokens += later.tokens


@dataclass(slots=True)
class GroupChart:
    """The chart data of one replica group."""

    states: deque[tuple[float, Activity]] = field(default_factory=lambda: deque(maxlen=_STATES))
    hosts: tuple[str, ...] = ()
    starts: int = 0
    own_s: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT_STEPS))
    """Recent step times, excluding the reduction and the wait for other groups."""
    committed_at: float | None = None
    is_returning: bool = False
    """It has fetched the state, and has not yet done its part in a step."""
    delay_s: float = 0.0
    """The total time that all other groups waited for this group alone."""
    fetches: dict[int, Event] = field(default_factory=dict[int, Event])
    """The latest progress event of each rank that is downloading state."""
    left_decision: tuple[float, str] = (0.0, "")
    """The logged decision that this incarnation left gracefully. It is removed if the incarnation then crashes."""


class Charts:
    """Builds the chart data. Pass each event to ``progress`` first."""

    def __init__(self, progress: RunProgress) -> None:
        self.began: float | None = None
        self.latest = 0.0
        self.points: list[Point] = []
        self.recent: deque[Point] = deque(maxlen=RECENT_STEPS)
        self.account: defaultdict[str, float] = defaultdict(float)
        """The run's seconds by cause."""
        self.tokens = 0.0
        self.loss: float | None = None
        self.grad_norm: Event | None = None
        """The newest event ``metrics``."""
        self.validation: Event | None = None
        """The newest event ``validated``."""
        self.groups: defaultdict[str, GroupChart] = defaultdict(GroupChart)
        self.host_failures: Counter[str] = Counter()
        self.host_delays_s: defaultdict[str, float] = defaultdict(float)
        self.decisions: deque[tuple[float, str]] = deque(maxlen=_DECISIONS)
        """The Lighthouse's recent decisions, with their times."""
        self.marks: deque[Mark] = deque(maxlen=KEPT)
        self.stragglers = Stragglers()
        self._progress = progress
        self._unit = StepUnit()
        self._phases = Phases()
        self._stock_phases = Phases(ignored=OF_A_RECOVERY)
        """The phases that are useful even during an absence."""
        self._outside_phases_s: deque[float] = deque(maxlen=RECENT_STEPS)
        """The durations of the recent steps, without their phases and without what an absence has added."""
        self._micro_batches = 0
        """The size of a whole step of a constant batch."""
        self._loss_sum = 0.0
        self._loss_count = 0
        """These two cover the ``loss`` events since the last commit."""
        self._has_begun = False
        self._steps_in_a_point = 1
        self._step = self._furthest_step = self._quorum_id = 0
        self._committed_at = 0.0
        self._trouble = ""
        """The cause to blame if the current step is slow; empty if none is known."""
        self._lost_steps = LostSteps()
        self._commits: dict[str, Event] = {}
        """Of the groups that contributed to ``_step``."""
        self._delays: deque[tuple[str, float]] = deque(maxlen=RECENT_STEPS)

    def forget(self, name: str) -> None:
        """Drop the data of a group."""
        self.groups.pop(name, None)

    def follow(self, progress: RunProgress) -> None:
        """Read the groups' states from ``progress`` from now on."""
        self._progress = progress

    def add(self, event: Event) -> None:
        """Process one event."""
        self._unit = self._unit.after(event)
        event = self._unit.reworded(self._lost_steps.corrected(event))
        if not self._has_begun:  # A Lighthouse may have been running long before the job's first event.
            self.began = self._committed_at = event.time
            self._has_begun = event.replica_id != "lighthouse"
        self.latest = max(self.latest, event.time)
        self._phases.add(event)
        self._stock_phases.add(event)
        if (mark := mark_of(event, self._step)) is not None:
            self.marks.append(mark)
        if event.replica_id == "lighthouse" and (message := event.text("sentence")):
            self.decisions.append((event.time, message))
            if event.kind == "lost" and event.fields.get("left") and event.subject in self.groups:
                self.groups[event.subject].left_decision = self.decisions[-1]
        elif event.kind == "crashed":
            if (group := self.groups.get(event.subject)) and group.left_decision in self.decisions:
                self.decisions.remove(group.left_decision)
            self.decisions.append((event.time, crash_message(event)))
        if event.kind in ("lost", "fault", "revoked"):
            self._trouble = self._trouble or "changes of the quorum"
        elif event.kind == "loss":
            self.loss = event.number("value")
            self._loss_sum += self.loss
            self._loss_count += 1
        elif event.kind == "metrics":
            self.grad_norm = event
        elif event.kind == "validated":
            self.validation = event
        elif event.kind == "busy":
            self._trouble = "saving or validating"
        elif event.kind == "host" and event.text("state") == "lost":
            self.host_failures[event.text("host")] += 1
        elif event.kind == "run" and isinstance(placed := event.fields.get("placed"), dict):
            # A new Lighthouse has seen no "spawn" of the groups that its launcher has adopted.
            for name in self._progress.replicas.keys() & placed.keys():
                hosts = replace(event, fields=placed).texts(name)
                self.groups[name].hosts = self.groups[name].hosts or hosts
        if (replica := self._progress.replicas.get(event.subject)) is not None:
            group = self.groups[replica.replica_id]
            self._of_group(group, event)
            if not group.states or group.states[-1][1] is not replica.shown_state:
                was_busy = bool(group.states) and group.states[-1][1] is Activity.BUSY
                group.states.append((event.time, replica.shown_state))
                if replica.state is not Activity.BUSY and not was_busy and self._step:
                    is_settled = replica.removed or replica.state is Activity.TRAINING
                    self.stragglers.state_changed(replica.replica_id, is_settled)

    def idle_s(self, now_s: float) -> float:
        """Return how long the run has been stalled, or 0. Without this, the rates would not drop during a stall."""
        if not self.recent:
            return 0.0
        since_s = now_s - self.recent[-1].time - self._phases.seconds(self.recent[-1].time, now_s)
        step_s = statistics.fmean(point.seconds for point in self.recent)
        return since_s if since_s > 2 * step_s + _IDLE_AFTER_S else 0.0

    def recent_s(self, now_s: float) -> float:
        """Return the duration of the ``recent`` steps, plus ``idle_s``."""
        return sum(point.seconds for point in self.recent) + self.idle_s(now_s)

    def tokens_per_s(self, now_s: float) -> float | None:
        """Return the speed of all groups together in the ``recent`` steps, or None if it is not known."""
        seconds = self.recent_s(now_s)
        return sum(point.tokens for point in self.recent) / seconds if self.tokens and seconds > 0 else None

    def slow(self) -> dict[str, float]:
        """Return the groups that recently delayed the others by more than ``SLOW_SHARE`` of a step, with that share."""
        seconds = sum(point.seconds for point in self.recent)
        if len(self._delays) < RECENT_STEPS // 2 or not seconds:
            return {}
        # Use the median, because one long step does not make a group slow.
        step_s = seconds / len(self.recent)
        replicas = self._progress.replicas
        names = {
            name for name, _ in self._delays if name in replicas and replicas[name].state is Activity.TRAINING
        }
        medians = {
            name: statistics.median(s if delayed == name else 0 for delayed, s in self._delays)
            for name in names
        }
        return {
            name: min(1.0, delay_s / step_s)
            for name, delay_s in medians.items()
            if delay_s > SLOW_SHARE * step_s
        }

    def _of_group(self, group: GroupChart, event: Event) -> None:
        match event.kind:
            case "commit":
                self._commit(group, event)
            case "spawn":
                group.hosts = event.texts("hosts")
                group.fetches.clear()
            case "start" if event.group_rank == 0:
                group.starts = group.starts + 1
                group.committed_at = None
                group.left_decision = (0.0, "")
                group.own_s.clear()
                group.hosts = (
                    group.hosts if self._progress.replicas[event.subject].lives else event.texts("hosts")
                )
            case "exit" if is_end_of_data(event):
                pass
            case "exit" if (
                event.fields.get("first") and not event.fields.get("injected") and event.text("host")
            ):
                self.host_failures[event.text("host")] += 1
            case "lost" | "fatal" | "crashed" if (
                not self._progress.replicas[event.subject].lives and group.states
            ):
                is_newly_lost = (
                    self._progress.replicas[event.subject].state is Activity.LOST is not group.states[-1][1]
                )
                self.host_failures.update(group.hosts[:1] if is_newly_lost else ())
            case "fetch_started" | "fetching":
                group.fetches[event.group_rank] = event
            case "fetched" | "in_sync":
                group.fetches.pop(event.group_rank, None)
                group.is_returning |= event.kind == "in_sync"
            case _:
                pass

    def _commit(self, group: GroupChart, event: Event) -> None:
        step = event.integer("step")
        # After a total loss a newer quorum commits older steps.
        if step > self._step or (step < self._step and event.integer("quorum_id") > self._quorum_id):
            self._next_step(event)
        if event.did_its_part:
            group.is_returning = False
        since = group.committed_at
        group.committed_at = event.time
        if event.fields.get("contributed") and "waited_s" in event.fields:
            if event.number("own_s"):
                group.own_s.append(event.number("own_s"))
            elif since is not None:
                group.own_s.append(max(0.0, event.time - since - event.number("waited_s")))
            if step == self._step:
                self._commits[event.replica_id] = event

    def _next_step(self, event: Event) -> None:
        self._blame_slowest()
        step = event.integer("step")
        seconds = max(0.0, event.time - self._committed_at)
        scalars = event.fields.get("scalars")
        tokens = scalars.get("data_tokens", scalars.get("tokens")) if isinstance(scalars, dict) else None
        tokens = float(tokens) if isinstance(tokens, int | float) else 0.0
        useful_s = self._attribute_time(event, seconds)
        loss = loss_of(event)
        if loss is None and self._loss_count:
            loss = self._loss_sum / self._loss_count
        self._loss_sum = 0.0
        self._loss_count = 0
        self.loss = self.loss if loss is None else loss
        point = Point(
            event.time, step, 1, seconds, useful_s, tokens, self.loss, event.integer("contributors")
        )
        self.tokens += tokens
        if self._step:
            self.recent.append(point)
            self._plot(replace(point))
        else:  # The first step has no speed, because it includes the startup time.
            self._plot(replace(point, seconds=0.0))
        self._step, self._furthest_step = step, max(step, self._furthest_step)
        self._committed_at, self._trouble, self._quorum_id = event.time, "", event.integer("quorum_id")

    def _attribute_time(self, event: Event, seconds: float) -> float:
        """Attribute a step's seconds to their causes, and return the useful seconds."""
        if not self._step:
            self.account["the start"] += seconds
            return 0.0
        micro_batches = event.integer("micro_batches")
        is_constant = micro_batches > 0
        groups = max(1, len(self._progress.included))
        absent = self._causes_of_absence(is_constant)
        if self._unit.is_sync:
            missing = groups - max(0, event.integer("contributors"))
            absent += ["windows that did not count"] * max(0, missing - len(absent))
        phases = self._stock_phases if absent else self._phases
        outside_s = seconds - phases.seconds(event.time - seconds, event.time)
        stretch = batch_share = 1.0
        if is_constant and absent:
            stretch = longest_stretch(micro_batches, groups - len(absent), groups)
            batch_share = micro_batches / max(micro_batches, self._micro_batches)
        elif is_constant:
            self._micro_batches = micro_batches
        normal_s = self._record_step(outside_s, stretch, batch_share)
        if outside_s > _STALL * normal_s * stretch:
            stall_s = outside_s - normal_s * stretch
            self.account[self._trouble or "slow steps"] += stall_s
            seconds -= stall_s
            outside_s -= stall_s
        if event.fields.get("skipped") or event.integer("step") <= self._furthest_step:
            self.account["skipped steps" if event.fields.get("skipped") else "steps taken again"] += seconds
            return 0.0
        lost_s = max(0.0, outside_s - normal_s) if is_constant and absent else seconds * len(absent) / groups
        is_covered = (
            is_constant
            and batch_share == 1
            and not lengthens_steps(micro_batches, groups - len(absent), groups)
        )
        if is_covered and lost_s < _JITTER * normal_s:
            lost_s = 0.0
        for cause, count in Counter(absent).items():
            self.account[cause] += lost_s * count / len(absent)
        self.account[USEFUL] += seconds - lost_s
        return seconds - lost_s

    def _causes_of_absence(self, is_constant: bool) -> list[str]:
        """Return a cause for each group that is absent from the step."""
        causes: list[str] = []
        for name, replica in self._progress.included.items():
            if replica.state is not Activity.TRAINING:
                causes.append(_AWAY.get(replica.state, "groups that are down"))
            elif is_constant and name in self.groups and self.groups[name].is_returning:
                causes.append(_AWAY[Activity.CATCHING_UP])
        return causes

    def _record_step(self, outside_s: float, stretch: float, batch_share: float) -> float:
        """Record a step that has ``batch_share`` of the batch, and return how long all groups normally take for that."""
        usual_s = batch_share * statistics.median(self._outside_phases_s or [0.0])
        estimate_s = without_absence(outside_s, usual_s, stretch)
        self._outside_phases_s.append(estimate_s / batch_share)
        return usual_s or estimate_s

    def _plot(self, point: Point) -> None:
        points = self.points
        if points and points[-1].steps < self._steps_in_a_point:
            points[-1].merge(point)
            return
        if len(points) >= MOST_POINTS:
            for first, second in zip(points[1::2], points[2::2], strict=True):
                first.merge(second)
            del points[2::2]
            self._steps_in_a_point *= 2
        points.append(point)

    def _blame_slowest(self) -> None:
        """Charge the step's delay to the group that waited least, since it arrived last. The delay is its gap to the
        next, less the time that its additional micro-batches would have taken that group.
        """
        commits = self._commits
        self._commits = {}
        waits = sorted((commit.number("waited_s"), name) for name, commit in commits.items())
        if len(waits) > 1 and (group := self.groups.get(waits[0][1])) is not None:
            last = commits[waits[0][1]]
            other = commits[waits[1][1]]
            delay_s = waits[1][0] - waits[0][0]
            units = other.integer("units")
            if 0 < units < last.integer("units"):
                delay_s = max(0.0, delay_s - other.number("own_s") * (last.integer("units") / units - 1))
            self._delays.append((waits[0][1], delay_s))
            if self.recent:
                self.stragglers.add(self._step, self.recent[-1].seconds, waits[0][1], delay_s)
            group.delay_s += delay_s
            for host in group.hosts:
                self.host_delays_s[host] += delay_s
