"""Decides when to inject which fault into which target. Pure: events and times in, injections out."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from lighthouse.history.event import Event
from lighthouse.history.faults import FAULTS
from torchft_plus.core.config.chaos import (
    DEFAULT_FACTOR,
    DEFAULT_FOR_S,
    DEFAULT_JITTER,
    Chaos,
    duration_s,
    is_drawn,
    selected,
)

RESTORE_LINK = "restore_link"
"""The action that ends a ``dead_link`` before its time."""


@dataclass(frozen=True, slots=True)
class Injection:
    """One fault for ``replica_id``, which may be "lighthouse" or a worker. Without ``rank``, it applies to all ranks."""

    action: str
    """A key of ``FAULTS``, "resume" or ``RESTORE_LINK``."""
    replica_id: str
    rank: int | None = None
    step: int = 0
    for_s: float = DEFAULT_FOR_S
    """Duration of a temporary fault, in seconds."""
    entry: int | None = field(default=None, compare=False)
    """The index of the ``[[chaos]]`` entry that asked for it."""
    factor: float = DEFAULT_FACTOR
    is_planned: bool = field(default=False, compare=False)
    """Whether it is a part of an orderly stop of the whole job, and so no failure."""

    @property
    def ends_target(self) -> bool:
        """Whether the fault terminates its target, which is then restarted even if it exits with status 0."""
        return self.action in FAULTS and FAULTS[self.action].effect == "ends"

    @property
    def target(self) -> str:
        """The target as the run file writes it."""
        return self.replica_id if self.rank is None else f"{self.replica_id}.{self.rank}"


class Schedule(Protocol):
    """Decides which faults the supervisor injects."""

    finished: str
    """If not empty, the run must be stopped with this message."""

    def feed(self, event: Event, now_s: float) -> None:
        """Receive an event from any log."""
        ...

    def tick(self, now_s: float, training: Sequence[str]) -> list[Injection]:
        """Return the faults to inject now. ``training`` lists the groups whose current incarnation has committed a step."""
        ...


@dataclass(slots=True)
class _Scheduled:
    index: int
    chaos: Chaos
    draw: random.Random
    due: float | None = None
    done: int = 0
    resumes: list[tuple[float, Injection]] = field(default_factory=list[tuple[float, Injection]])


class ChaosSchedule:
    """Runs the ``[[chaos]]`` entries of a run file.

    Args:
        entries: the entries, already checked.
        now_s: start of the run, in seconds on the clock that ``tick`` gets.
        steps_per_commit: training steps per committed step. ``at_step`` counts training steps.
        adopted: the run was taken over from another launcher. Only ``every_s`` entries continue; the others would fire twice.
        fired: how often each entry fired under earlier launchers, by its index. This counts towards ``times``.
        workers: the names of all workers.
        running_workers: returns those that are running. A fault for a worker waits until its target is.
    """

    finished = ""

    def __init__(
        self,
        entries: Sequence[Chaos],
        now_s: float,
        steps_per_commit: int = 1,
        adopted: bool = False,
        fired: Mapping[int, int] | None = None,
        workers: Sequence[str] = (),
        running_workers: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        self._running_workers = running_workers
        self._for_workers = {
            fault.target for fault in entries if fault.target != "random" and selected(fault.target, workers)
        }
        self._step = 0
        self._steps_per_commit = steps_per_commit
        self._entries = [
            _Scheduled(index, chaos, random.Random(chaos.seed), done=(fired or {}).get(index, 0))
            for index, chaos in enumerate(entries)
            if chaos.every_s is not None or not adopted
        ]
        for entry in self._entries:
            self._schedule_next(entry, now_s)

    def feed(self, event: Event, now_s: float) -> None:
        """Receive an event from any log, which may trigger ``at_step`` and ``at_event`` entries."""
        if event.kind == "commit":
            if not self._step:
                resumed_step = (event.integer("step") - 1) * self._steps_per_commit
                self._entries = [entry for entry in self._entries if not is_past(entry.chaos, resumed_step)]
            self._step = max(self._step, event.integer("step"))
        for entry in self._entries:
            chaos = entry.chaos
            by_step = chaos.at_step is not None and self._step * self._steps_per_commit >= chaos.at_step
            by_event = chaos.at_event == event.kind and _is_in(event, chaos.target)
            if (by_step or by_event) and not entry.done and entry.due is None:
                entry.due = now_s

    def tick(self, now_s: float, training: Sequence[str]) -> list[Injection]:
        """Return the faults to inject now.

        Args:
            now_s: the time in seconds.
            training: the groups whose current incarnation has committed a step. A random fault picks one of them, but
                never the last one, since that would lose the state.
        """
        injections: list[Injection] = []
        left = list(training)
        for entry in self._entries:
            injections += [i for due, i in entry.resumes if due <= now_s]
            entry.resumes = [r for r in entry.resumes if r[0] > now_s]
            if entry.due is None or entry.due > now_s:
                continue
            injection = self._injection(entry, left)
            if injection is None:
                continue  # A random fault waits until a second group is training.
            entry.done += 1
            entry.due = None
            self._schedule_next(entry, now_s)
            injections.append(injection)
            left = [replica_id for replica_id in left if replica_id != injection.replica_id]
            if entry.chaos.resume_after_s is not None:
                resume = Injection("resume", injection.replica_id, injection.rank, self._step)
                entry.resumes.append((now_s + entry.chaos.resume_after_s, resume))
        return injections

    def _schedule_next(self, entry: _Scheduled, now_s: float) -> None:
        chaos = entry.chaos
        if chaos.every_s is not None and (chaos.times is None or entry.done < chaos.times):
            jitter = DEFAULT_JITTER if chaos.jitter is None else chaos.jitter
            entry.due = now_s + chaos.every_s * entry.draw.uniform(1 - jitter, 1 + jitter)

    def _injection(self, entry: _Scheduled, training: list[str]) -> Injection | None:
        chaos = entry.chaos
        group, _, rank = chaos.target.partition(".")
        if chaos.target in self._for_workers:
            if not (choices := selected(chaos.target, self._running_workers())):
                return None
            group = entry.draw.choice(choices)
            rank = ""
        elif is_drawn(group):
            if len(training) < 2 or not (choices := selected(group, sorted(training))):
                return None
            group = entry.draw.choice(choices)
        return Injection(
            chaos.action,
            group,
            int(rank) if rank else None,
            self._step,
            duration_s(chaos),
            entry.index,
            chaos.factor or DEFAULT_FACTOR,
        )


def is_past(chaos: Chaos, resumed_step: int) -> bool:
    """Return whether the entry was for an earlier launch than the one that began after this training step."""
    return chaos.at_step is not None and 0 < chaos.at_step <= resumed_step


def describe(chaos: Chaos) -> str:
    """Return an entry's fault and trigger as the run file has them, such as 'kill = "replica_1", at_step = 50'."""
    keys = (chaos.action, "at_step", "at_event", "every_s")
    return ", ".join(
        f"{key} = {json.dumps(value)}" for key in keys if (value := getattr(chaos, key)) is not None
    )


def _is_in(event: Event, target: str) -> bool:
    """Return whether the event is from the target's log, or from any of its ranks if the target is a group."""
    return target in (event.replica_id, f"{event.replica_id}.{event.group_rank}")
