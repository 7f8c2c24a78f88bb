"""The checkpoints that a run has written, without those that have turned out to be damaged or gone. Pure."""

from __future__ import annotations

import posixpath
import re
from dataclasses import dataclass

from lighthouse.history.event import Event

_KEPT = 8


@dataclass(frozen=True, slots=True)
class Written:
    """A complete checkpoint from which training can resume."""

    commit: int
    step: int
    """The step as the trainer counts it."""
    name: str
    path: str
    """The path or URL where its writer has put it. Empty if the log does not say."""
    time: float

    def is_named_in(self, description: str) -> bool:
        """Return whether ``description`` is the path of this checkpoint or of one of its files. It may be relative."""
        name = re.escape(posixpath.basename(self.path)) if self.path else f"step-{self.step}"
        return re.search(rf"(^|/){name}(?![\w.])", description) is not None


class Resumable:
    """Follows the checkpoints that the verdict may name."""

    def __init__(self) -> None:
        self.checkpoints: list[Written] = []
        """The last few, newest first. The older ones may have been pruned."""

    @property
    def step(self) -> int:
        """The newest committed step in one of them, or 0."""
        return self.checkpoints[0].commit if self.checkpoints else 0

    def add(self, written: Written) -> None:
        """Note a save. It replaces what was at its path."""
        if written.path:
            self.checkpoints = [one for one in self.checkpoints if one.path != written.path]
        self.checkpoints = sorted([written, *self.checkpoints], key=lambda one: -one.commit)[:_KEPT]

    def follow_losses(self, event: Event) -> None:
        """Forget the checkpoints that a rank could not load, or that the launcher has missed."""
        if event.kind == "unusable":
            location = event.text("checkpoint")
            self.checkpoints = [one for one in self.checkpoints if not one.is_named_in(location)]
        elif event.kind == "warning":
            self.checkpoints = [one for one in self.checkpoints if one.path not in event.texts("gone")]
