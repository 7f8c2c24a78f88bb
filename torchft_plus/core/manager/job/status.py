"""What the Manager has done so far. The Manager and the job's services write it, and front ends read it."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from lighthouse.common.messages import Head
from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.pb import peer_pb2 as pb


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
        self.is_unapplied = False
        """The last step was committed, and ``record_or_step`` has not been called since."""
        self.is_shut = False
        """The Manager has begun to shut down."""
        self.is_in_step = False
        """A step has begun, and has been neither committed nor refused."""
        self.finished = False
        """``TrainingEnd.finish`` was called: the group reports to the barrier service until its process exits."""
        self.has_left = False
        """The Manager has left the quorum, and its event log is closed."""
        self.activity = ""
        """The label of the innermost ``busy`` block, or an empty string."""

    @property
    def head(self) -> Head:
        """This group's last committed step."""
        return self._runtime.loop.core.head

    @property
    def quorum(self) -> pb.ConfigureCommand | None:
        """The current quorum, or None before the first."""
        return self._runtime.loop.core.quorum

    @property
    def is_catching_up(self) -> bool:
        """Whether this group lacks the state of ``head``, and is fetching or replaying it."""
        return self._runtime.loop.core.catching_up

    @property
    def state_may_be_fetched(self) -> bool:
        """Whether a joiner is expected to ask for the state of ``head``. All ranks of a group get the same answer."""
        return self._runtime.loop.core.state_may_be_fetched

    @property
    def has_ended(self) -> bool:
        """Whether this group takes no further step, because it has left or the run has ended."""
        return self._runtime.loop.core.ended

    @property
    def is_leaving(self) -> bool:
        """Whether this rank knows that its group was asked to leave, or has left."""
        core = self._runtime.loop.core
        return core.leaving or core.ended

    @property
    def is_ordered_to_stop(self) -> bool:
        """Whether the Lighthouse has ordered all groups to leave, for an operator, a notice or a lasting failure."""
        return self._runtime.mailbox.save_is_wanted

    @property
    def may_be_behind(self) -> bool:
        """Whether this group has left after a lasting failure, and others may hold a newer state."""
        mailbox = self._runtime.mailbox
        return bool(mailbox.failure) and mailbox.is_relieved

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
        if isinstance(self._runtime.control_thread, LeaderControlThread):
            self._runtime.control_thread.disk_saved(head)

    def _enter(self, activity: str) -> None:
        self.activity = activity
        self._runtime.touch()
        self._runtime.loop.busy(activity)
