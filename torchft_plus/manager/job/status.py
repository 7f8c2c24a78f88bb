"""What the Manager has done so far. The Manager writes it, and the job's services read it."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from lighthouse.common.messages import Head
from torchft_plus.manager.agent.leader import LeaderAgent
from torchft_plus.manager.runtime import Runtime
from torchft_plus.manager.training.outcome import StepOutcome
from torchft_plus.reduce.reduction import AttachedReduction


class RankStatus:
    """The progress of one rank, and what it reports between steps.

    Args:
        runtime: the rank's runtime.
        attached: the Manager's reductions. The list grows until the first step.
    """

    def __init__(self, runtime: Runtime, attached: list[AttachedReduction]) -> None:
        self._runtime = runtime
        self.attached = attached
        self.started = False
        self.windowed = False
        self.last_outcome: StepOutcome | None = None
        self.activity = ""
        """The label of the innermost ``busy`` block, or an empty string."""

    @contextmanager
    def busy(self, activity: str = "busy") -> Generator[None]:
        """See ``Manager.busy``."""
        outer = self.activity
        self._enter(activity or "busy")
        try:
            yield
        finally:
            self._enter(outer)

    def disk_saved(self, head: Head) -> None:
        """See ``Manager.disk_saved``."""
        if isinstance(self._runtime.agent, LeaderAgent):
            self._runtime.agent.disk_saved(head)

    def _enter(self, activity: str) -> None:
        self.activity = activity
        self._runtime.touch()
        self._runtime.loop.busy(activity)
