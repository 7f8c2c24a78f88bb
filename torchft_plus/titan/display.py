"""What the console shows of a TorchTitan job: its speed, gradient norm, validation loss and log. Pure."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from statistics import fmean

from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from lighthouse.history.step_unit import StepUnit
from lighthouse.history.units import number, percent

_KEPT_VALIDATIONS = 1_000


class Figures:
    """Combines the figures that all groups report."""

    def __init__(self) -> None:
        self._counts_tokens = False
        """Whether the commits count real tokens. Another loop may weight its loss by samples under that name."""
        self._peaks: dict[str, float] = {}
        """Each group's tokens per second at an MFU of 100 %, or 0 if its trainer does not know."""
        self._grad_norm = ""
        self._validation = ""
        self._reporters: dict[str, set[str]] = {}
        """The groups that have reported each recent validation result."""

    def add(self, event: Event, unit: StepUnit) -> str | None:
        """Process an event. Return a message if it is the first report of a validation."""
        if event.kind == "commit":
            scalars = event.fields.get("scalars")
            if isinstance(scalars, dict) and "data_tokens" in scalars:
                self._counts_tokens = True
        elif event.kind == "metrics":
            self._peaks[event.replica_id] = event.number("peak_tokens_per_s")
            norm = number(event.number("grad_norm"))
            self._grad_norm = f"grad norm {norm} at step {event.integer('step')}{_source(event, unit)}"
        elif event.kind == "validated":
            result = f"validation loss {event.number('loss'):.4f} at step {event.integer('step')}"
            if self._record_validation(result, event.replica_id):
                self._validation = result + _source(event, unit)
                return self._validation
        return None

    def line(self, history: RunHistory, now_s: float) -> str:
        """Return the figures that are known, or an empty string."""
        if history.charts.recent and history.record.step == history.steps_wanted:
            now_s = history.charts.recent[-1].time  # The last save and the shutdown are no stall.
        parts: list[str] = []
        speed = history.charts.tokens_per_s(now_s) if self._counts_tokens else None
        if speed is not None:
            parts.append(f"{number(speed)} tokens/s")
            if peak := self._peak_of(list(history.progress.included)):
                parts.append(f"MFU {percent(speed / peak)}")
        return ", ".join(filter(None, [*parts, self._grad_norm, self._validation]))

    def _peak_of(self, groups: list[str]) -> float | None:
        """Return the sum of the groups' peaks. One that has not logged yet is taken to be like the others."""
        peaks = [self._peaks[name] for name in groups if name in self._peaks]
        return fmean(peaks) * len(groups) if peaks and all(peaks) else None

    def _record_validation(self, result: str, group: str) -> bool:
        """Record a group's report, and return whether the validation is a new one."""
        reporters = self._reporters.setdefault(result, set())
        if group in reporters:  # The step was taken again, after a total loss.
            reporters.clear()
        reporters.add(group)
        if len(self._reporters) > _KEPT_VALIDATIONS:
            del self._reporters[next(iter(self._reporters))]
        return len(reporters) == 1


def _source(event: Event, unit: StepUnit) -> str:
    """Name the reporting group if each has its own weights between two syncs."""
    return f" (from {event.replica_id})" if unit.is_sync else ""


class LogPlace:
    """Says where the first group's log is, and again if that group moves to another host.

    Args:
        folder: the run folder.
        is_local: whether the groups run on this machine.
        log_command: the command that shows the hosts' output, if the scheduler keeps that.
    """

    def __init__(self, folder: Path, is_local: bool, log_command: str = "") -> None:
        self._log_command = log_command
        self._folder = folder
        self._is_local = is_local
        self._group = ""
        self._place = ""

    def add(self, event: Event) -> str | None:
        """Process an event. Return a message if the log has a new place."""
        hosts: tuple[str, ...] = ()
        if event.kind == "run":
            self._group = next(iter(event.texts("groups")), "")
            if isinstance(placed := event.fields.get("placed"), dict):  # Adopted groups are not spawned.
                hosts = replace(event, fields=placed).texts(self._group)
        elif event.kind == "spawn" and event.subject == self._group:
            hosts = event.texts("hosts")
        if not hosts or self._place_on(hosts[0]) == self._place:
            return None
        self._place = self._place_on(hosts[0])
        return f"TorchTitan's own log (one for each rank): {self._place}"

    def _place_on(self, host: str) -> str:
        log = f"logs/{self._group}.0.log"
        if self._is_local:
            return str(self._folder / log)
        if self._log_command:
            return f"{self._log_command} | grep -F '[{self._group}.0]'"
        # An agent may have another run folder than the launcher.
        return f"hosts/{host}/{log} in the run folder on {host}"
