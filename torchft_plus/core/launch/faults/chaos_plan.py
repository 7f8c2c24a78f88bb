"""``torchft-plus chaos``: a seeded plan that covers each kind of fault, and checks each outcome. Pure.

Faults are injected one at a time, while all groups train. Anything that goes wrong before they all train again is therefore
attributed to that fault.

Apart from ``RECOVERY_S``, the recovery time, which includes the fault's duration, is not judged. ``corrupt`` also kills a
group, so that there is a download to damage. With ``spike``, the faults begin after 20 steps.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from lighthouse.history.event import Event
from torchft_plus.core.launch.faults.chaos import Injection
from torchft_plus.core.manager.protocol.spikes import WARM_UP_STEPS

RECOVERY_S = 600.0
"""All groups must be training again within this time after a fault has ended."""


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of fault and its expected outcome. In addition, no other group may restart or lose a step."""

    action: str
    restarts: bool | None
    """Whether the target must restart (True), must not (False), or may (None)."""
    evidence: str = ""
    """The kind of event that proves that the fault took effect, if there is one."""
    least_groups: int = 2
    hangs: bool = False
    """Whether the fault lasts until the launcher's watchdog ends it."""
    least_steps: int = 0
    """The steps that this launch must have committed before the fault can be noticed."""


KINDS = {
    "kill_rank": Kind("kill", True),
    "kill_group": Kind("kill", True),
    "kill_host": Kind("kill_host", True),
    "kill_lighthouse": Kind("kill", False, "listening", least_groups=1),
    "notice": Kind("notice", True, "migration"),
    "terminate": Kind("terminate", True),
    "stop": Kind("stop", False, "catching_up"),
    "hang": Kind("hang", True, "stacks", hangs=True),
    "hang_gil": Kind("hang_gil", True, "stacks", hangs=True),
    "freeze": Kind("stop", True, "stacks", hangs=True),
    "freeze_lighthouse": Kind("stop", False, "listening", least_groups=1, hangs=True),
    "hold_gil": Kind("hold_gil", None, "quorum"),
    "out_of_memory": Kind("out_of_memory", True),
    "cut": Kind("cut", None, "quorum"),
    "reset": Kind("reset", None, "quorum"),
    "fail_communicator": Kind("fail_communicator", False, "quorum"),
    "dead_link": Kind("dead_link", None, "suspect", least_groups=3),
    "slow": Kind("slow", None),
    "slow_compute": Kind("slow_compute", False),
    "lossy": Kind("lossy", None),
    "full_disk": Kind("full_disk", False),
    "corrupt": Kind("kill", True, "refetched"),
    "clock": Kind("clock", False),
    "nan": Kind("nan", False, "nonfinite"),
    "spike": Kind("spike", None, "spike", least_steps=2 * WARM_UP_STEPS),  # A skipped step is not measured.
    "flip": Kind("flip", False, "divergence", least_groups=3),
}
OF_LIGHTHOUSE = ("kill_lighthouse", "freeze_lighthouse")
_OF_ONE_RANK = ("kill_rank", "kill_host", "hang", "hang_gil", "freeze", "dead_link", "nan", "spike", "flip")


@dataclass(slots=True)
class Trial:
    """One injected fault and its outcome."""

    kind: str
    target: str
    at_s: float
    passes_at_s: float
    seen: set[str] = field(default_factory=set[str])
    back: set[str] = field(default_factory=set[str])
    """The groups that have contributed to a step since the fault ended."""
    wrong: list[str] = field(default_factory=list[str])
    seconds: float | None = None
    """Time until all groups trained again, or None if the run ended first."""


@dataclass(frozen=True, slots=True)
class PlanOptions:
    """See ``torchft-plus chaos --help``."""

    kinds: Sequence[str]
    targets: Sequence[str]
    every_s: float
    for_s: float
    rounds: int
    seed: int
    watchdog_s: float = 0.0
    """The longest time that a hang may take to be noticed and ended."""


class ChaosPlan:
    """A ``Schedule`` that injects each kind in a seeded order, and records the outcomes in ``trials``.

    Args:
        options: the faults to inject.
        replica_ids: all groups.
        ranks: number of ranks per group.
    """

    def __init__(self, options: PlanOptions, replica_ids: Sequence[str], ranks: int) -> None:
        self.finished = ""
        self.trials: list[Trial] = []
        self._options = options
        self._groups = frozenset(replica_ids)
        self._ranks = ranks
        self._draw = random.Random(options.seed)
        self._kinds = self._in_rounds()
        self._open: Trial | None = None
        self._due_s: float | None = None
        self._resume: Injection | None = None
        self._step = self._commits = 0
        self._least_steps = max((KINDS[name].least_steps for name in options.kinds), default=0)

    def feed(self, event: Event, now_s: float) -> None:
        if event.kind == "commit" and event.integer("step") > self._step:
            self._step = event.integer("step")
            self._commits += 1
        if (trial := self._open) is None:
            return
        if event.kind != "stacks" or f"{event.subject}.{event.integer('rank')}" == trial.target:
            trial.seen.add("refetched" if event.number("refetched_bytes") else event.kind)
        is_other = event.subject in self._groups and event.subject != trial.target.partition(".")[0]
        if event.kind == "spawn" and event.subject in self._groups:
            trial.back.discard(event.subject)
            trial.seen.add("restart")
            if is_other:
                trial.wrong.append(f"{event.subject} was restarted")
        elif event.kind == "suspect" and is_other and trial.kind == "dead_link":
            trial.wrong.append(f"{event.subject} was left out")
        elif event.kind == "refused" and is_other:
            trial.wrong.append(f"{event.subject} lost step {event.integer('step')}")
        elif (
            event.kind == "commit"
            and event.did_its_part
            and now_s >= trial.passes_at_s
            and self._took_effect(trial)
        ):
            trial.back.add(event.replica_id)

    def tick(self, now_s: float, training: Sequence[str]) -> list[Injection]:
        is_calm = self._groups.issubset(training)
        if self._open is not None:
            return self._watch(self._open, now_s, is_calm)
        if not is_calm or self.finished or self._commits < self._least_steps:
            return []
        self._due_s = now_s + self._options.every_s if self._due_s is None else self._due_s
        if now_s < self._due_s:
            return []
        if (kind := next(self._kinds, None)) is None:
            self.finished = "The run is stopped, because all planned faults have been injected."
            return []
        self._due_s = now_s + self._options.every_s
        return self._apply(kind, now_s)

    def _in_rounds(self) -> Iterator[str]:
        number = 0
        while not self._options.rounds or number < self._options.rounds:
            yield from self._draw.sample(list(self._options.kinds), len(self._options.kinds))
            number += 1

    def _apply(self, name: str, now_s: float) -> list[Injection]:
        kind = KINDS[name]
        for_s = self._options.for_s
        group = "lighthouse" if name in OF_LIGHTHOUSE else self._draw.choice(self._options.targets)
        rank = self._draw.randrange(self._ranks) if name in _OF_ONE_RANK else None
        fault = Injection(kind.action, group, rank, self._step, for_s)
        lasts = name in (
            "stop",
            "hold_gil",
            "cut",
            "dead_link",
            "slow",
            "slow_compute",
            "lossy",
            "full_disk",
            "clock",
        )
        self._open = Trial(name, fault.target, now_s, now_s + for_s * lasts)
        self.trials.append(self._open)
        self._resume = Injection("resume", group, None, self._step) if name == "stop" else None
        # Corrupt state is noticed only if a group fetches it, so the target is killed.
        donors = sorted(self._groups - {group}) if name == "corrupt" else []
        return [*(Injection("corrupt", donor, None, self._step, RECOVERY_S) for donor in donors), fault]

    def _took_effect(self, trial: Trial) -> bool:
        kind = KINDS[trial.kind]
        return (not kind.restarts or "restart" in trial.seen) and (
            not kind.evidence or kind.evidence in trial.seen
        )

    def _watch(self, trial: Trial, now_s: float, is_calm: bool) -> list[Injection]:
        if self._resume is not None and now_s >= trial.passes_at_s:
            resume = self._resume
            self._resume = None
            return [resume]
        kind = KINDS[trial.kind]
        if is_calm and trial.back >= self._groups:
            trial.seconds = now_s - trial.at_s
            self._open = None
            if kind.restarts is False and "restart" in trial.seen:
                trial.wrong.append("a group was restarted")
        elif now_s >= trial.passes_at_s + RECOVERY_S + kind.hangs * self._options.watchdog_s:
            missing = ", ".join(sorted(self._groups - trial.back)) + " did not recover"
            trial.wrong.append(
                missing if self._took_effect(trial) else f"there was no {kind.evidence or 'restart'}"
            )
            self._open = None
            self.finished = "The run is stopped, because it did not recover from a fault."
        return []
