"""Names the batch on which a rank has raised, and ends the run if that batch has failed before (rule E11)."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from lighthouse.common import exit_status
from torchft_plus.core.config import ConfigError
from torchft_plus.core.manager.job import bad_batches
from torchft_plus.core.manager.job.bad_batches import BatchFailure, BatchPlace
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.saves.storage_errors import cause_of
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.job.skipped_data import SETTING, SkippedData
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import StepPlan

logger = logging.getLogger(__name__)

_MOST_REPEATS = 3
"""A group that has failed this often on one batch ends the run even if it could not save."""


class BatchBlame(StepObserver):
    """``LastCopy`` calls this when an exception ends a rank, and exchanges the failures with the barrier service.

    Args:
        job: the Manager's.
    """

    def __init__(self, job: JobServices) -> None:
        self._job = job
        self.computing: BatchPlace | None = None
        """The batch whose forward and backward the loop is running. Their errors do not pass through our code."""
        self.of_peers: Sequence[BatchFailure] = ()
        """The failures that were known at the running step's last top-up. Some group saves before it repeats one."""

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        """See ``StepObserver``."""
        self.computing = None
        self.of_peers = ()

    def note_peers(self, failures: Sequence[BatchFailure]) -> Sequence[BatchFailure]:
        """Keep and return those of ``failures`` that concern the running step's data, which an earlier launch's may not."""
        data_step = self._job.parts.get(SkippedData).steps.data_step(self._job.status.head.step + 1)
        self.of_peers = [one for one in failures if one.data_step == data_step]
        return self.of_peers

    def has_peer_raised(self, error: BaseException) -> bool:
        """Return whether this group has taken over a batch on which another has raised the same kind of error."""
        is_same = any(one.error_type == bad_batches.type_of(error) for one in self.of_peers)
        return is_same and not bad_batches.may_pass(error)

    def failure_of(self, error: BaseException) -> BatchFailure | None:
        """Log the batch on which ``error`` was raised. Return None if there is none, or if the data cannot be the cause."""
        job = self._job
        place = self._place_of(error)
        if place is None or isinstance(error, ConfigError | SettingsError):
            return None
        step = job.status.head.step + 1
        logger.error("step %d has failed on the batch of %s", step, place)
        calls = job.step.calls
        # With an elastic batch the other groups go on, so no batch belongs to one step.
        if not calls.policy.shards or bad_batches.may_pass(error):
            return None
        return BatchFailure(
            job.settings.replica_id,
            place.virtual_group,
            place.position,
            job.parts.get(SkippedData).steps.data_step(step),
            bad_batches.type_of(error),
            held=min(calls.microbatches, default=0),
        )

    def judge(
        self,
        error: BaseException,
        own: BatchFailure,
        failures: Sequence[BatchFailure],
        has_others: bool,
        is_saved: bool,
    ) -> None:
        """End the run if the data is at fault, unless a further attempt could still save the last commit.

        Args:
            error, own: this rank's failure.
            failures: all at this step, including ``own``.
            has_others: whether another live group may hold the state.
            is_saved: whether this process has nothing left that it could save.
        """
        job = self._job
        waits = job.step.calls.policy.wait
        repeats = bad_batches.repeats_of(own, failures)
        if not bad_batches.is_fault_of_data(repeats, has_stand_in=has_others and not waits):
            return
        others_save = bool(self.of_peers) or (
            waits and has_others
        )  # Those that wait save when they are stopped.
        if not (is_saved or others_save or repeats.count(own.replica_id) >= _MOST_REPEATS):
            return
        place = self._place_of(error)
        assert place is not None
        step = job.status.head.step + 1
        skipped = job.parts.get(SkippedData)
        setting = skipped.advice(step)
        groups = list(dict.fromkeys(repeats))
        where = (
            f"in {groups[0]} and in {groups[1]}"
            if len(groups) > 1
            else f"{len(repeats)} times in {groups[0]}"
        )
        remedy = f"To skip the data of that step, launch again with --{SETTING} {setting}"
        if not setting:
            remedy = (
                f"Repair that data and launch again. {SETTING} cannot skip it, because {skipped.obstacle}"
            )
        if len(groups) == 1:
            remedy = f"No other group could try it, so check the program too. {remedy}"
        cause = cause_of(error)
        text = f"in step {step}, the batch of {place} has failed {where}: {cause.removesuffix('.')}. {remedy}"
        logger.error("%s", text)
        bad_batches.blame_data(error)
        fields = {"step": step, "virtual_rank": place.virtual_rank, "position": place.position}
        job.events.emit("bad_data", text=text, error=cause, setting=setting, **fields)
        job.events.emit("fatal", reason=text, status=exit_status.BAD_DATA)

    def _place_of(self, error: BaseException) -> BatchPlace | None:
        return bad_batches.place_of(error) or self.computing
