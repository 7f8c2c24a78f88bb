"""The points at which a group that was asked to leave does so, outside the start and the end of a step."""

from __future__ import annotations

import logging
import signal
from collections.abc import Callable

from torchft_plus.core.manager.job.exits.evaluation import Evaluations
from torchft_plus.core.manager.job.exits.leaving import Leaving
from torchft_plus.core.manager.job.exits.window_exit import WindowExit
from torchft_plus.core.manager.job.group.rendezvous import Rendezvous
from torchft_plus.core.manager.job.services import JobServices, RunsJob, job_of
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.training.generators import GlobalGenerators
from torchft_plus.core.manager.training.outcome import Left, left_after
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)


class Exits:
    """The exits of one rank. All ranks of a group make the same calls, on the training thread.

    Args:
        job, runtime, generators: the Manager's.
        is_in_step: returns whether a step is running.
    """

    def __init__(
        self, job: JobServices, runtime: Runtime, generators: GlobalGenerators, is_in_step: Callable[[], bool]
    ) -> None:
        self._job = job
        self._status = job.status
        self._runtime = runtime
        self._loop = runtime.loop
        self._generators = generators
        self._is_in_step = is_in_step
        self._leaving = Leaving(job, runtime)
        self._window_exit = WindowExit(runtime)
        self._was_signalled = False
        self.evaluations = Evaluations(
            job.group,
            job.writer.weights,
            Rendezvous(runtime, "evaluation"),
            self._is_asked_to_leave,
            self._raise_if_told,
        )

    @property
    def ranks_at_exit(self) -> Rendezvous | None:
        """See ``Leaving``."""
        return self._leaving.ranks_at_exit

    def note(self, left: Left) -> None:
        """Find out whether this group must save, if ``leave`` can follow only later."""
        self._leaving.has_left(left)

    def leave(self, left: Left) -> None:
        """Tell the observers, and save the last commit if no group stays. Call before ``left`` reaches the script."""
        self._leaving.has_left(left)
        if not self._is_in_step():
            self._generators.step_begins(self._loop.core.head.step)
        elif self._status.windowed:
            self._window_exit.has_left()
        for observer in self._job.parts.observers:
            observer.has_left()
        self._leaving.save(within_step=self._is_in_step() and not self._status.windowed)

    def poll(self, poll: pb.RankPoll) -> bool:
        """Return the answer of the group's leader to ``poll``, or leave if the group does so meanwhile."""
        try:
            return self._loop.poll(poll, self._runtime.stall_limit_ms)
        except Left as left:
            self.leave(left)
            raise

    def exit_if_requested(self) -> None:
        """See ``Manager.exit_if_requested``."""
        try:
            self._raise_if_told()
        except Left as left:
            self.leave(left)
            raise

    def between_inner_steps(self, rest_s: float) -> None:
        """See ``WindowExit``."""
        try:
            self._window_exit.between_inner_steps(rest_s)
        except Left as left:
            self.leave(left)
            raise

    def on_signal(self, signum: int) -> None:
        """Ask the group to leave. Before the first step, it has nothing to finish."""
        self._was_signalled = True
        logger.info(
            "%s: %s will finish its step and leave gracefully",
            signal.Signals(signum).name,
            self._runtime.settings.replica_id,
        )
        self._runtime.control_thread.report(pb.RankFrame(leave_wanted=pb.RankLeaveWanted()))
        if not self._status.started and not self._status.is_shut:
            self._loop.core.end()
            raise left_after(self._runtime.mailbox)

    def _is_asked_to_leave(self) -> bool:
        return self._was_signalled or self._loop.core.leaving or self._status.is_ordered_to_stop

    def _raise_if_told(self) -> None:
        has_left = self._loop.core.leaving and self._loop.core.ended
        if has_left or self._loop.poll(pb.RankPoll(to_leave=True), self._runtime.stall_limit_ms):
            self._loop.core.end()
            raise left_after(self._runtime.mailbox)


def evaluations_of(manager: RunsJob) -> Evaluations:
    """Return the evaluations of ``manager``."""
    return job_of(manager).parts.get(Exits).evaluations
