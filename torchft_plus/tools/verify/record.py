"""What happened in one run of ``verify``, as the planner and the verdict need it. Pure."""

from __future__ import annotations

import bisect
from collections.abc import Iterable
from dataclasses import dataclass, field

from lighthouse.common.reservations import Reservation
from lighthouse.history.event import Event
from lighthouse.history.model_reservations import reservations_in
from torchft_plus.core.process.verify_orders import Kill
from torchft_plus.tools.verify.training_trace import TrainingTrace

_CLOCK_SLACK_S = 0.02
"""File times come from a coarser clock than those of events."""


@dataclass(slots=True)
class Save:
    """A save that went through this package."""

    step: int
    last: bool
    began_s: float
    ended_s: float
    """Includes the script's code up to the next step, which is lost too if the writer dies in the save."""
    in_all_groups: bool = False
    """Other groups made the same call, so one of them can take a final save over."""

    def wrote(self, modified_s: float) -> bool:
        """Return whether a file with this modification time was written during the save."""
        return self.began_s - _CLOCK_SLACK_S <= modified_s <= self.ended_s


@dataclass(frozen=True, slots=True)
class InjectedKill:
    """A kill that happened."""

    kill: Kill
    group: str
    step: int
    time_s: float
    returned: bool
    resumed_step: int | None = None
    """After a kill of all groups, the step from which they continued."""


@dataclass(slots=True)
class Record:
    """The facts of one run."""

    failure: str = ""
    """Why the run did not end well, if it did not."""
    reservations: list[Reservation] = field(default_factory=list[Reservation])
    unaccepted: list[str] = field(default_factory=list[str])
    halted_for: str = ""
    """These two are as in ``Summary``."""
    program_events: list[Event] = field(default_factory=list[Event])
    commit_times_s: dict[int, float] = field(default_factory=dict[int, float])
    contributors: int = 0
    """The most that any step had."""
    short_steps: int = 0
    """Steps that lacked the batches of a group."""
    saves: list[Save] = field(default_factory=list[Save])
    planned: tuple[Kill, ...] = ()
    landed: list[InjectedKill] = field(default_factory=list[InjectedKill])
    cut_off: bool = False
    """Training was ended early."""
    stopped: bool = False
    """The script's loop did not end then, so the code after it did not run."""
    exact: bool = False
    windowed: bool = False
    autosaves: bool = False
    """The run writes autosaves. They are not among ``saves``."""
    identifiers: set[str] = field(default_factory=set[str])
    """Quorum ids, which differ between any two runs."""
    pids: set[str] = field(default_factory=set[str])
    first_weights: list[float] = field(default_factory=list[float])
    last_weights: list[float] = field(default_factory=list[float])
    """Samples of the trained weights."""
    trace: TrainingTrace = field(default_factory=TrainingTrace)
    """Empty except in the stock job, and in the run that is compared with it."""

    @property
    def first_step(self) -> int:
        """The step from which the run started: 0, unless it resumed."""
        return min(self.commit_times_s, default=1) - 1

    @property
    def last_step(self) -> int:
        """The last committed step."""
        return max(self.commit_times_s, default=0)

    @property
    def all_restarted_s(self) -> float:
        """The time from which every group that was killed at all had been killed, so that no writer was an original."""
        first_s = {
            landed.group: landed.time_s for landed in sorted(self.landed, key=lambda landed: -landed.time_s)
        }
        return max(first_s.values(), default=0.0)

    def step_at(self, time_s: float) -> int:
        """Return the step after which a file with this modification time was written."""
        steps = sorted(self.commit_times_s)
        place = bisect.bisect_right(steps, time_s, key=self.commit_times_s.__getitem__)
        return steps[place - 1] if place else self.first_step


def record_of(events: Iterable[Event]) -> Record:
    """Return the facts that the event logs hold. ``events`` are in time order."""
    record = Record()
    sizes = dict[int, int]()
    saves: dict[tuple[str, int, str], Save] = {}
    due: set[tuple[int, bool]] = set()
    for event in events:
        if quorum_id := event.integer("quorum_id"):
            record.identifiers.add(str(quorum_id))
        if event.kind == "start":
            record.pids.add(str(event.integer("pid")))
        elif event.kind == "commit":
            step = event.integer("step")
            record.commit_times_s.setdefault(step, event.time)
            record.contributors = max(record.contributors, event.integer("contributors"))
            if not event.fields.get("skipped"):
                sizes[step] = event.integer("micro_batches") or event.integer("contributors")
        elif event.kind == "program":
            record.program_events.append(event)
        elif event.kind == "over":
            record.reservations = reservations_in(event)
        elif event.kind == "save_due":
            due.add((event.integer("commit"), bool(event.fields.get("last"))))
        elif event.kind in ("saving", "saved"):
            key = event.process, event.integer("commit"), event.text("name")
            save = Save(key[1], bool(event.fields.get("last")), event.time, event.time)
            saves.setdefault(key, save).ended_s = event.time
    record.saves = list(saves.values())
    for save in record.saves:
        save.in_all_groups = (save.step, save.last) in due
        save.ended_s = max(save.ended_s, record.commit_times_s.get(save.step + 1, 0.0))
    whole = max(sizes.values(), default=0)
    record.short_steps = sum(size < whole for size in sizes.values())
    return record
