"""Collects the times, sizes and versions of a rehearsal from its events. Pure."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, cast

from lighthouse.common.state_ways import DOWNLOAD
from lighthouse.history.event import Event
from lighthouse.history.programs import Programs
from lighthouse.history.step_unit import StepUnit
from torchft_plus.core.launch.faults.chaos import RESTORE_LINK

WARM_UP_STEPS = 2
"""So many first steps do not count for the usual step time."""
_PACKAGES = (
    "torchft_plus torch torchtitan transformers accelerate deepspeed lightning pytorch_lightning trl peft bitsandbytes"
    " grpc"
)
_MOST_WARNINGS = 10


class Span(Enum):
    """What is timed, by its name in the report. Each is the longest of its kind."""

    START = "from the start to the first step"
    BUILD = "building a communicator"
    STEP = "a step before the first fault"
    STALL = "a survivor's step after the kill"
    DOWNLOAD = "receiving the state"
    RETURN = "from the kill to the group's next step"
    SAVE = "writing a checkpoint"
    STOP = "from SIGTERM to the last exit"
    RESUME = "from there to the next step"
    DEAD_LINK = "the others' step after the dead link"
    READMIT = "from the link's repair to the group's next step"


def usual_step_s(times_s: list[float]) -> float | None:
    """Return the median of the times of consecutive steps, or None if there are too few."""
    return statistics.median(times_s[WARM_UP_STEPS:]) if len(times_s) > WARM_UP_STEPS else None


@dataclass(slots=True)
class Memory:
    """The most that any rank has used. 0 means that none has reported it."""

    peak_bytes: int = 0
    device_peak_bytes: int = 0
    device_bytes: int = 0
    device: str = ""

    def add(self, usage: Mapping[str, Any]) -> None:
        """Include a result of ``peak_usage``."""
        self.peak_bytes = max(self.peak_bytes, usage.get("peak_bytes") or 0)
        if (peak_bytes := usage.get("device_peak_bytes") or 0) > self.device_peak_bytes:
            self.device_peak_bytes = peak_bytes
            self.device_bytes = usage["device_bytes"]
            self.device = usage["device"]


@dataclass(slots=True)
class Measurements:
    """What the events say. A span between two hosts' events includes the difference of their clocks."""

    seconds: dict[Span, float] = field(default_factory=dict[Span, float])
    steps_s: list[float] = field(default_factory=list[float])
    """The times of one group's steps before the first fault. With DiLoCo or LocalSGD, each is the mean of a window."""
    unit: StepUnit = field(default_factory=StepUnit)
    state_bytes: int = 0
    """The most that a rank has received."""
    longest_transfers: dict[str, Event] = field(default_factory=dict[str, Event])
    """The longest ``fetched`` event of each way that the state has taken."""
    networks: set[str] = field(default_factory=set[str])
    """The interfaces on which the ranks serve their state."""
    memory: Memory = field(default_factory=Memory)
    versions: dict[str, set[str]] = field(default_factory=dict[str, set[str]])
    """Of the packages that matter. A package has several if the hosts differ."""
    programs: Programs = field(default_factory=Programs)
    warnings: list[str] = field(default_factory=list[str])
    _began_s: float | None = None
    _fault: Event | None = None
    """The last injected fault."""
    _timed_group: str = ""
    _left_s: float = 0.0
    _restarted: set[str] = field(default_factory=set[str])
    """The groups that have started since ``_fault``."""
    _committed_s: dict[str, float] = field(default_factory=dict[str, float])
    """Each group's last commit, unless it has since started again or declared a pause."""
    _saving_s: dict[tuple[str, int, str], float] = field(default_factory=dict[tuple[str, int, str], float])

    def add(self, event: Event) -> None:
        """Process one event."""
        self.unit = self.unit.after(event)
        save = event.replica_id, event.integer("step"), event.text("name")
        if event.kind == "start" and event.text("network"):
            self.networks.add(event.text("network"))
        match event.kind:
            case "spawn" if self._began_s is None:
                self._began_s = event.time
            case "chaos":
                self._fault = event
                self._restarted.clear()
            case "start" if event.group_rank == 0:
                self._restarted.add(event.replica_id)
                self._committed_s.pop(event.replica_id, None)
            case "commit" if event.group_rank == 0:
                self._on_commit(event)
            case "busy" | "phase" if self._fault is None:
                self._committed_s.clear()  # The other groups wait for this one.
            case "built":
                self._note(Span.BUILD, event.number("seconds"))
            case "fetched":
                self._on_transfer(event)
                self._note(Span.DOWNLOAD, event.number("seconds"))
                self.state_bytes = max(self.state_bytes, event.integer("size_bytes"))
            case "saving":
                self._saving_s[save] = event.time
            case "saved" if save in self._saving_s:
                self._note(Span.SAVE, event.time - self._saving_s.pop(save))
            case "exit" if self._is_after("terminate") and Span.RESUME not in self.seconds:
                assert self._fault is not None
                self._left_s = event.time
                self._note(Span.STOP, event.time - self._fault.time)
            case "end":
                self.memory.add(event.fields)
            case "program":
                self.programs.add(event)
                self._on_program(cast("Mapping[str, str]", event.fields.get("parts") or {}))
            case "warning" | "not_saved" if event.text("text") not in self.warnings:
                self.warnings = [*self.warnings, event.text("text")][:_MOST_WARNINGS]
            case _:
                pass

    def _on_commit(self, event: Event) -> None:
        group = event.replica_id
        fault = self._fault
        commit_s = event.time - self._committed_s[group] if group in self._committed_s else None
        self._committed_s[group] = event.time
        if fault is None:
            self._timed_group = self._timed_group or group
            if self._began_s is not None:
                self.seconds.setdefault(Span.START, event.time - self._began_s)
            if commit_s is not None:
                step_s = self.unit.step_s(commit_s)
                self._note(Span.STEP, step_s)
                self.steps_s += [step_s] if group == self._timed_group else []
        elif self._is_after("terminate"):
            if group in self._restarted:
                self.seconds.setdefault(Span.RESUME, event.time - self._left_s)
        elif group != fault.subject:
            # In a window, only the step that syncs waits for other groups.
            other_steps_s = (self.unit.steps(1) - 1) * (usual_step_s(self.steps_s) or 0.0)
            commit_s = commit_s or 0.0
            span = Span.STALL if self._is_after("kill") else Span.DEAD_LINK
            self._note(span, max(commit_s - other_steps_s, self.unit.step_s(commit_s)))
        elif self._is_after(RESTORE_LINK):
            if event.did_its_part and event.integer("step") > fault.integer("step"):
                self.seconds.setdefault(Span.READMIT, event.time - fault.time)
        elif self._is_after("kill") and group in self._restarted and event.did_its_part:
            self.seconds.setdefault(Span.RETURN, event.time - fault.time)

    def _on_transfer(self, event: Event) -> None:
        way = event.text("way") or DOWNLOAD
        longest = self.longest_transfers.get(way)
        if event.number("seconds") > (longest.number("seconds") if longest else 0.0):
            self.longest_transfers[way] = event

    def _on_program(self, parts: Mapping[str, str]) -> None:
        for name in _PACKAGES.split():
            if version := parts.get(f"package {name}"):
                self.versions.setdefault(name, set()).add(version)

    def _is_after(self, action: str) -> bool:
        return self._fault is not None and self._fault.text("action") == action

    def _note(self, span: Span, seconds: float) -> None:
        self.seconds[span] = max(self.seconds.get(span, 0.0), seconds)
