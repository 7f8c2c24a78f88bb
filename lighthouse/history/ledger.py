"""Reduces one launch to what the report of its training needs. Pure.

``charts.py`` gives each second a cause. This module charges the lost seconds to failures, and remembers what each step
was worth, since a later launch may discard it. docs/reference/reports.md has the rules.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from lighthouse.history.charts import USEFUL
from lighthouse.history.event import Event
from lighthouse.history.progress import Activity
from lighthouse.history.run import RunHistory
from lighthouse.history.timeline import Failure
from lighthouse.history.units import count_of

START = "the start"
TAIL = "after the last step"
UNKNOWN = "not in the logs"
_OF_ABSENCES = ("groups that are down", "catching up", "windows that did not count")
_REPEATED = "steps taken again"
_QUORUM = "changes of the quorum"


@dataclass(slots=True)
class Cost:
    """A failure and its share of the lost time."""

    failure: Failure
    is_of_communicator: bool = False
    seconds: float = 0.0
    gpu_s: float = 0.0


def charge(costs: Sequence[Cost], seconds: float, gpu_s: float) -> None:
    """Divide lost time equally among its causes, so that none of it is counted twice."""
    for cost in costs:
        cost.seconds += seconds / len(costs)
        cost.gpu_s += gpu_s / len(costs)


class UsefulTime:
    """The useful time of a launch up to each of its steps, in 24 bytes a step."""

    def __init__(self) -> None:
        self._steps = array("d", [0])
        self._seconds = array("d", [0])
        self._gpu_s = array("d", [0])

    def add(self, step: int, seconds: float, gpu_s: float) -> None:
        """Record a step. Only the first commit of a step is useful, so the steps rise."""
        self._steps.append(step)
        self._seconds.append(self._seconds[-1] + seconds)
        self._gpu_s.append(self._gpu_s[-1] + gpu_s)

    def after(self, step: int) -> tuple[float, float]:
        """Return the seconds and the GPU seconds of the later steps."""
        index = max(0, bisect_right(self._steps, step) - 1)
        return self._seconds[-1] - self._seconds[index], self._gpu_s[-1] - self._gpu_s[index]


@dataclass(slots=True)
class LaunchAccount:
    """The totals of one launch. Its steps are training steps, also with DiLoCo or LocalSGD."""

    began: float = 0.0
    time: float = 0.0
    state: str = "running"
    exit_code: int | None = None
    reason: str = ""
    groups: int = 0
    """Their number at the end."""
    steps_per_commit: int = 1
    first_step: int | None = None
    """The step that it resumed from. None if it has committed none."""
    step: int = 0
    saved_step: int = 0
    """The newest step that a later launch can resume from, as far as the logs show."""
    has_lost_end: bool = False
    """The steps after ``saved_step`` are known to be lost, even if no later launch shows that."""
    steps_committed: int = 0
    steps_lost: int = 0
    steps_rolled_back: int = 0
    seconds: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    """By cause."""
    gpu_s: float = 0.0
    useful_gpu_s: float = 0.0
    unknown_gpu_s: float = 0.0
    useful: UsefulTime = field(default_factory=UsefulTime)
    costs: list[Cost] = field(default_factory=list[Cost])
    last_costs: list[Cost] = field(default_factory=list[Cost])
    """Of the failures after the last step."""
    bad_data: dict[str, float] = field(default_factory=dict[str, float])
    """The messages that name a bad batch, each with its time."""
    skipped_data: tuple[float, str] | None = None
    """The time and text of the newest message that lists the steps whose data is skipped."""
    missing: list[str] = field(default_factory=list[str])


class Ledger(RunHistory):
    """The history of a launch, which also keeps its ``LaunchAccount``.

    Args:
        gpus_per_rank: The GPUs that a rank counts as.
        observer: Also gets each event.
    """

    def __init__(self, gpus_per_rank: int, observer: Callable[[Event], object]) -> None:
        super().__init__()
        self._gpus_per_rank = gpus_per_rank
        self._observer = observer
        self._account = LaunchAccount()
        self._ranks = 1
        self._quorum_id = 0
        self._base_steps: list[int] = []
        """Of the quorums before the first commit."""
        self._charted: dict[str, float] = {}
        """``charts.account`` at the last step."""
        self._failure_count = 0
        self._communicator_count = 0
        self._fresh: list[Cost] = []
        """The failures since the last step."""
        self._open: dict[str, Cost] = {}
        """The last failure of each group that has not contributed again."""
        self._setback: list[Cost] = []
        """The failures that have caused the last total loss."""

    def add(self, event: Event) -> None:
        """Process one event."""
        super().add(event)
        self._observer(event)
        self._take_failures()
        account = self._account
        match event.kind:
            case "commit":
                self._commit(event)
            case "run" | "start":
                self._ranks = max(
                    self._ranks, event.integer("ranks_per_replica"), event.integer("group_world_size")
                )
            case "quorum" | "formed" if account.first_step is None and "base_step" in event.fields:
                self._base_steps.append(event.integer("base_step"))
            case "bad_data":
                account.bad_data.setdefault(event.text("text"), event.time)
            case "warning" if event.text("code") == "data_skipped":
                account.skipped_data = (event.time, event.text("reservation") or event.text("text"))
            case _:
                pass

    def close(self) -> LaunchAccount:
        """Return the totals, which hold no events. Call it once, after the last event."""
        account = self._account
        summary = self.summary()
        unit = self.record.unit
        account.began = self.charts.began or 0.0
        account.time = max(account.began, self.record.last_time)
        account.groups = len(self.progress.included)
        account.steps_per_commit = unit.steps_per_commit
        account.saved_step = unit.steps(summary.saved_step or 0)
        if self.end() is not None:
            account.state = "finished" if summary.finished else "stopped" if summary.stopped else "ended"
            account.exit_code = int(summary.exit_code)
            account.reason = summary.reason
            # A script that reports no saves may still have made some.
            has_evidence = self.record.open_loss is not None or self.record.saves.resumable.step > 0
            account.has_lost_end = has_evidence and not summary.finished
        self._close_tail()
        without_effect = set(map(id, self.record.absences.without_effect))
        account.costs = [cost for cost in account.costs if id(cost.failure) not in without_effect]
        for cost in account.costs:
            cost.failure = replace(cost.failure, step=unit.steps(cost.failure.step), moments=[])
        if self.record.unseen_events:
            account.missing.append(f"could not log {count_of(self.record.unseen_events, 'event')}")
        return account

    def _close_tail(self) -> None:
        account = self._account
        seconds = max(0.0, account.time - account.began - sum(account.seconds.values()))
        self._spend({START if account.first_step is None else TAIL: seconds})
        if account.state not in ("finished", "stopped"):
            # The groups may still commit a step in which they were failing.
            late = [cost for cost in self._open.values() if cost.failure.step + 1 >= self.record.step]
            account.last_costs = self._fresh or late
            charge(account.last_costs, seconds, seconds * self._gpus())

    def _gpus(self) -> int:
        return max(1, len(self.progress.included)) * self._ranks * self._gpus_per_rank

    def _take_failures(self) -> None:
        absences = self.record.absences
        communicator = self.record.communicator_failures
        new: list[Cost] = []
        for age in range(min(absences.failure_count - self._failure_count, len(absences.failures)), 0, -1):
            new.append(Cost(absences.failures[-age]))
            self._open[new[-1].failure.replica_id] = new[-1]
        if communicator.count > self._communicator_count:
            new.append(Cost(communicator.recent[-1], is_of_communicator=True))
        self._failure_count = absences.failure_count
        self._communicator_count = communicator.count
        self._fresh += new
        self._account.costs += new

    def _commit(self, event: Event) -> None:
        step = self.record.unit.steps(event.integer("step"))
        if step > self._account.step or event.integer("quorum_id") > self._quorum_id:
            self._quorum_id = event.integer("quorum_id")
            self._next_step(step)
        group = event.replica_id
        if group in self._open and self._open[group].failure.healed:
            del self._open[group]

    def _next_step(self, step: int) -> None:
        account = self._account
        spent = {cause: s - self._charted.get(cause, 0.0) for cause, s in self.charts.account.items()}
        self._charted = dict(self.charts.account)
        before = step - self.record.unit.steps_per_commit
        if account.first_step is None:
            account.first_step = account.step = self._resumed_step(before)
        if before > account.step:
            account.missing.append(f"has no logs of steps {account.step + 1} to {before}")
            spent = {UNKNOWN: sum(spent.values())}
        elif before < account.step:
            account.steps_lost += account.step - max(before, account.first_step)
            account.first_step = min(before, account.first_step)
            account.step = before
            self._setback = self._fresh or list(self._open.values())
        account.steps_committed += step - account.step
        account.step = step
        self._spend(spent)
        if any(spent.values()):  # The charts give a repeat of the last step no time of its own.
            self._charge_step(spent)
            self._fresh = []

    def _resumed_step(self, before: int) -> int:
        """Return the step that the launch began from. The first commits may have been rotated out of the logs."""
        bases = [self.record.unit.steps(base) for base in self._base_steps]
        return min(before, bases[0]) if bases and bases[-1] < before else before

    def _spend(self, spent: dict[str, float]) -> None:
        account = self._account
        gpus = self._gpus()
        for cause, seconds in spent.items():
            account.seconds[cause] += seconds
        account.gpu_s += sum(spent.values()) * gpus
        account.unknown_gpu_s += spent.get(UNKNOWN, 0.0) * gpus
        if useful_s := spent.get(USEFUL, 0.0):
            account.useful.add(account.step, useful_s, useful_s * gpus)
            account.useful_gpu_s += useful_s * gpus

    def _charge_step(self, spent: dict[str, float]) -> None:
        if not (self._fresh or self._open or spent.get(_REPEATED)):
            return
        gpus = self._gpus()
        groups = self.progress.included
        self._open = {name: cost for name, cost in self._open.items() if name in groups}
        failed = list(self._open.values())
        # Groups that were added, drained or moved are absent too, and no failure pays for those.
        others = sum(
            group.state not in (Activity.TRAINING, Activity.BUSY) and name not in self._open
            for name, group in groups.items()
        )
        for cause, seconds in spent.items():
            if cause in _OF_ABSENCES:
                share_s = seconds * len(failed) / max(1, len(failed) + others)
                charge(failed, share_s, share_s * gpus)
            elif cause == _REPEATED:
                charge(self._setback, seconds, seconds * gpus)
            elif cause == _QUORUM:
                charge(self._fresh or failed, seconds, seconds * gpus)
            elif cause not in (USEFUL, START, UNKNOWN):
                charge(self._fresh, seconds, seconds * gpus)
