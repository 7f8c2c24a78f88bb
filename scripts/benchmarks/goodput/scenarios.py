"""``bench goodput``, scenarios: one fault in a job of three groups, and what the unaffected groups commit
afterwards."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Callable
from dataclasses import asdict, dataclass
from itertools import product
from signal import SIGCONT, SIGSTOP
from typing import Any

from benchmarks.goodput.account import committed_steps
from benchmarks.harness.bench import Table
from benchmarks.harness.children import ChildFailed
from benchmarks.harness.report import counted, progress
from benchmarks.harness.stage import Stage
from benchmarks.systems.groups import GROUPS, VARIANTS, Groups
from benchmarks.systems.workload import Workload

FAULT_S = 10.0
"""How long the Lighthouse is down, or a group is frozen."""
HELD_GIL_S = 3600
"""Effectively forever: the bench kills it."""
VICTIM = "replica_1"
SYSTEMS = {"torchft_plus": "plus", "torchft default": "torchft", "torchft tuned": "torchft-tuned"}
SETTLED_COMMITS, AFTER_COMMITS = 10, 10
NORMAL_S, WINDOW_S, WATCH_S = 10.0, 30.0, 75.0
"""The undisturbed period, the measured window after the fault, and the longest wait for a survivor's next commit or
its exit. torchft's longest timeout is 60 s.
"""
POLL_S = 0.05


@dataclass(frozen=True, slots=True)
class Scenario:
    """One fault; ``end`` undoes it after ``FAULT_S``."""

    title: str
    begin: Callable[[Groups], None]
    end: Callable[[Groups], None] | None
    hits: tuple[str, ...]
    """Groups that are not counted as survivors."""


def _kill_lighthouse(groups: Groups) -> None:
    groups.lighthouse.process.kill()


def _signal(number: int) -> Callable[[Groups], None]:
    return lambda groups: groups.workers[VICTIM].process.send_signal(number)


def _hold_gil(groups: Groups) -> None:
    groups.workers[VICTIM].send(hold_gil_s=HELD_GIL_S)


SCENARIOS = {
    "lighthouse": Scenario(
        f"Lighthouse killed, back after {FAULT_S:g} s", _kill_lighthouse, Groups.restart_lighthouse, ()
    ),
    "frozen": Scenario(f"a group frozen for {FAULT_S:g} s", _signal(SIGSTOP), _signal(SIGCONT), (VICTIM,)),
    "gil": Scenario("a group never releases the GIL", _hold_gil, None, (VICTIM,)),
}


@dataclass(frozen=True, slots=True)
class Aftermath:
    """The effect of a fault."""

    scenario: str
    system: str
    normal_steps_per_s: float = 0.0
    window_s: float = 0.0
    steps: int = 0
    """Committed within the window after the fault."""
    share: float = 0.0
    """Relative to the undisturbed commit rate."""
    longest_gap_s: float | None = None
    """The longest gap of any live survivor; up to the end of the watch if it never resumed."""
    steps_lost: int = 0
    """Survivors' batches that were never committed."""
    survivors_died: int = 0
    went_on: bool = False
    """All live survivors were committing at the end."""
    ended_s: float | None = None
    """When the last survivor exited."""
    victim_back_s: float | None = None
    """Time from the fault until the victim committed again."""
    digests_differ: int = 0
    error: str = ""
    """Why it could not be measured."""


def measure(options: Namespace, workload: Workload) -> list[dict[str, Any]]:
    """Run the chosen scenarios on each system, and return the outcomes."""
    window_s, watch_s = (10.0, 20.0) if options.quick else (WINDOW_S, WATCH_S)
    outcomes: list[dict[str, Any]] = []
    systems = [pair for pair in SYSTEMS.items() if VARIANTS[pair[1]].system in options.systems]
    for name, (system, variant) in counted(product(options.scenarios, systems), "fault"):
        with Stage(options, f"{name}-{variant}", VARIANTS[variant].system) as stage:
            groups = Groups(stage, VARIANTS[variant], 1, workload)
            try:
                outcome = _Play(name, system, groups, window_s, watch_s).run()
            except ChildFailed as error:
                outcome = Aftermath(name, system, error=str(error))
        outcomes.append(asdict(outcome))
        progress(*_cells(outcomes[-1]))
    return outcomes


class _Play:
    """One scenario with one system."""

    def __init__(self, name: str, system: str, groups: Groups, window_s: float, watch_s: float) -> None:
        self._name, self._system, self._groups = name, system, groups
        self._window_s, self._watch_s = window_s, watch_s
        self._scenario = SCENARIOS[name]
        self._survivors = [one for one in groups.names if one not in self._scenario.hits]
        self._fault = 0.0
        self._ended: float | None = None

    def run(self) -> Aftermath:
        """Train, disturb, watch.

        Raises:
            ChildFailed: the groups never trained together, or the Lighthouse did not come back.
        """
        self._groups.start_missing()
        self._groups.journal.wait(self._groups.workers.values(), 0.0, SETTLED_COMMITS, GROUPS)
        normal = time.monotonic()
        time.sleep(NORMAL_S)
        self._fault = time.monotonic()
        self._scenario.begin(self._groups)
        watched = self._watch()
        return self._outcome(normal, watched)

    def _watch(self) -> float:
        """Wait until the window is over and all survivors have resumed or exited, or time out. Return the time."""
        undo = self._scenario.end
        while (now := time.monotonic()) < self._silent_since() + self._watch_s:
            if undo is not None and now >= self._fault + FAULT_S:
                undo(self._groups)
                undo = None
            living = [one for one in self._survivors if self._groups.alive(one)]
            if not living:
                self._ended = self._ended or now
                break
            if now >= self._fault + self._window_s and undo is None and self._go_on(living):
                break
            time.sleep(POLL_S)
        return time.monotonic()

    def _silent_since(self) -> float:
        """Return the last commit of the live survivor that has been silent longest, or the time of the fault."""
        journal, living = self._groups.journal, filter(self._groups.alive, self._survivors)
        last = (
            max((one.time for one in journal.commits(name, self._fault, 1)), default=self._fault)
            for name in living
        )
        return min(last, default=time.monotonic())

    def _go_on(self, living: list[str]) -> bool:
        """Whether all have committed some steps in the last third of the window or after it, however slowly."""
        late = self._fault + self._window_s * 2 / 3
        return all(len(self._groups.journal.commits(one, late, 1)) >= AFTER_COMMITS for one in living)

    def _outcome(self, normal: float, watched: float) -> Aftermath:
        journal, fault = self._groups.journal, self._fault
        living = [one for one in self._survivors if self._groups.alive(one)]
        steps = committed_steps(attempt for one in self._survivors for attempt in journal.since(one, normal))
        rate = sum(step.time < fault for step in steps) / (fault - normal)
        after = sum(fault <= step.time < fault + self._window_s for step in steps)
        back = [one.time for name in self._scenario.hits for one in journal.commits(name, fault + FAULT_S, 1)]
        return Aftermath(
            scenario=self._name,
            system=self._system,
            normal_steps_per_s=rate,
            window_s=self._window_s,
            steps=after,
            share=after / (rate * self._window_s) if rate else 0.0,
            longest_gap_s=max((self._gap_s(one, watched) for one in living), default=None),
            steps_lost=sum(not a.committed for one in self._survivors for a in journal.since(one, fault)),
            survivors_died=len(self._survivors) - len(living),
            went_on=bool(living) and self._go_on(living),
            ended_s=None if self._ended is None else self._ended - fault,
            victim_back_s=min(back) - fault if back else None,
            digests_differ=journal.disagreements()[0],
        )

    def _gap_s(self, name: str, watched: float) -> float:
        last = max(one.time for one in self._groups.journal.commits(name, 0.0))
        between = self._groups.journal.longest_gap_s(name, self._fault, watched)
        return max(between, watched - last)


def table(outcomes: list[dict[str, Any]]) -> Table:
    header = ["fault", "system", "steps", "relative to no fault", "longest gap s", "batches lost"]
    header += ["survivors crashed", "outcome"]
    window_s = max(one["window_s"] for one in outcomes)
    title = f"Steps that the unaffected groups commit in the {window_s:g} s after a single fault"
    return title, header, [_cells(one) for one in outcomes]


def _cells(outcome: dict[str, Any]) -> list[str]:
    title = SCENARIOS[outcome["scenario"]].title
    if outcome["error"]:
        return [title, outcome["system"], *["-"] * 5, outcome["error"]]
    gap = outcome["longest_gap_s"]
    return [
        title,
        outcome["system"],
        str(outcome["steps"]),
        f"{outcome['share']:.2f}",
        "-" if gap is None else f"{gap:.2f}",
        str(outcome["steps_lost"]),
        str(outcome["survivors_died"]),
        _ending(outcome),
    ]


def _ending(outcome: dict[str, Any]) -> str:
    if outcome["ended_s"] is not None:
        return f"ended after {outcome['ended_s']:.1f} s"
    text = "continued" if outcome["went_on"] else "did not continue"
    if outcome["victim_back_s"] is not None:
        text += f"; the affected group committed again after {outcome['victim_back_s']:.1f} s"
    return text


def failures(outcomes: list[dict[str, Any]]) -> list[str]:
    """torchft_plus must continue, and lose no group or step."""
    found: list[str] = []
    for one in outcomes:
        title = f"{one['system']}, {SCENARIOS[one['scenario']].title}"
        if one["error"]:
            found.append(f"{title}: {one['error']}")
        elif one["system"] == "torchft_plus":
            if not one["went_on"] or one["survivors_died"]:
                found.append(f"{title}: {_ending(one)}, {one['survivors_died']} survivors died")
            if one["steps_lost"]:
                found.append(f"{title}: {one['steps_lost']} batches of survivors were lost")
            if one["digests_differ"]:
                found.append(f"{title}: parameters differ after {one['digests_differ']} steps")
    return found
