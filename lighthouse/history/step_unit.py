"""Converts commits to training steps, for everything that a user reads. Pure.

The protocol and the event logs count commits. With DiLoCo or LocalSGD a commit is a sync, which ends a window of several steps.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from lighthouse.history.event import Event

_COMMITS_IN_TEXT = re.compile(r"(?<=\bstep )\d{1,18}\b|\b\d{1,18}(?= steps (?:or more )?are lost)")
_MESSAGES = ("reason", "text", "sentence")
_OF_THE_PROTOCOL = ("divergence", "fault", "refused", "stacks")
"""The messages of these events, and those of the Lighthouse, come from code that calls every commit a step."""


@dataclass(frozen=True, slots=True)
class StepUnit:
    """What one commit stands for."""

    steps_per_commit: int = 1

    @property
    def is_sync(self) -> bool:
        """Whether a commit has several steps."""
        return self.steps_per_commit > 1

    def after(self, event: Event) -> StepUnit:
        """Return the unit that holds after ``event``. A launcher does not know the window of a script's own DiLoCo."""
        if event.kind in ("run", "plan") and event.integer("steps_per_commit") > 1:
            return StepUnit(event.integer("steps_per_commit"))
        return self

    def steps(self, commits: int) -> int:
        """Return the number of training steps in these commits."""
        return commits * self.steps_per_commit

    def steps_per_s(self, commits_per_s: float) -> float:
        """Return a speed in training steps."""
        return commits_per_s * self.steps_per_commit

    def step_s(self, commit_s: float) -> float:
        """Return the mean time of a training step, given the time between two commits."""
        return commit_s / self.steps_per_commit

    def name(self, commit: int) -> str:
        """Return "step 2", or "step 40 (sync 2)"."""
        return f"step {self.steps(commit)} (sync {commit})" if self.is_sync else f"step {commit}"

    def reworded(self, event: Event) -> Event:
        """Return the event with training steps in its messages. Its numeric fields still count commits."""
        if not (event.replica_id == "lighthouse" or event.kind in _OF_THE_PROTOCOL):
            return event
        messages = {name: self._in_steps(event.text(name)) for name in _MESSAGES if event.text(name)}
        return replace(event, fields=event.fields | messages)

    def _in_steps(self, text: str) -> str:
        if self.is_sync:
            return _COMMITS_IN_TEXT.sub(lambda commits: str(self.steps(int(commits[0]))), text)
        return text.replace(" 1 steps are lost", " 1 step is lost")
