"""Connects torchtitan's metrics to the protocol's steps (docs/monitoring.md)."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

import torch.distributed as dist

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.titan.metrics.handover import Handover, Term
from torchft_plus.titan.metrics.run_statistics import (
    BATCHES,
    CLOCK,
    HEAL_SECONDS,
    HEALS,
    REFUSALS,
    RunStatistics,
)
from torchft_plus.titan.metrics.throughput import Throughput
from torchft_plus.titan.training.context import Context

logger = logging.getLogger(__name__)


class FaultToleranceMetrics:
    """One rank's part in the metrics of the run. Its ``StepMode`` calls ``started``, ``with_report`` and ``finished``.

    Args:
        context: The rank's context.
        window: The number of inner steps between two syncs, or None if every step is committed.
    """

    def __init__(self, context: Context, window: int | None = None) -> None:
        checkpoints = context.port.checkpoints
        self._context = context
        self._folder = "" if checkpoints is None else checkpoints.folder
        self._windowed = window is not None
        self._window = window or 1
        self._ranks = dist.get_world_size()
        self._copies = context.port.token_copies
        """How many times the scalar "tokens" counts each token, because several ranks hold the same batch."""
        self._run_stats = RunStatistics()
        self._throughput = Throughput(self._window)
        self._term: Term | None = None
        """This group's term as the writer of the metrics, or None while it is not the writer."""
        self._unsent: dict[str, float] = {}
        """Scalars to send with the next step that this group contributes to."""
        self._catching_up_since: float | None = None
        """The monotonic time at which the running catch-up began, or None if there is none."""
        self._own_tokens = 0.0
        self._logged_s: float | None = None
        self._logged_tokens = 0.0
        """The run's seconds and tokens at the last logged step. The seconds are None if these statistics have had none."""
        self._complete: Callable[[Callable[[], object]], None] | None = None
        """Set from the last commit until the last points are written."""

    # --- set-up and checkpoints --------------------------------------------------------------------------------------

    def join(self, saved: Mapping[str, Any], rows: Sequence[Any] = ()) -> None:
        """Restore the counters once the Manager has its head. The arguments are from ``to_save`` and ``rows_to_save``."""
        lost = 0
        # A checkpoint from another folder starts a new experiment.
        if saved and saved["folder"] == self._folder:
            # "ledger" is the stored format's name for the statistics.
            self._run_stats = replace(RunStatistics(**saved["ledger"]), start_id="")
            lost = saved["batches_lost"]
            for shared_logger in self._context.shared_loggers:
                shared_logger.restore(rows)
        for shared_logger in self._context.shared_loggers:
            shared_logger.on_handover.append(self._check_handover)
        self._run_stats.batches = self._batches_read() - lost  # A resumed run may split the data differently.
        # Each group has its own clock, so the values are left out of the digest.
        self._context.manager.state.register_values(
            "titan_metrics", lambda: asdict(self._run_stats), self._take_run_stats, shared=False
        )

    def to_save(self) -> dict[str, Any]:
        """Return plain values for a checkpoint."""
        if not self._run_stats.run_id:
            return {}
        return {
            "folder": self._folder,
            "ledger": asdict(self._run_stats),  # The stored format's name for the statistics.
            "batches_lost": self._batches_read() - self._run_stats.batches,
        }

    def rows_to_save(self, commits: int) -> Sequence[Any]:
        """Return this rank's last points, for the checkpoint after that many commits."""
        shared_loggers = self._context.shared_loggers  # They all get the same rows.
        return shared_loggers[0].to_save(commits * self._window) if shared_loggers else ()

    def _take_run_stats(self, values: dict[str, Any]) -> None:
        self._run_stats = RunStatistics(**values)
        self._logged_s = None

    # --- a step ------------------------------------------------------------------------------------------------------

    def started(self, catching_up: bool, now: float) -> None:
        """Record the start of a step, at monotonic time ``now`` in seconds."""
        if catching_up and self._catching_up_since is None:
            self._catching_up_since = now
        elif not catching_up and self._catching_up_since is not None:
            self._unsent |= {HEALS: 1.0, HEAL_SECONDS: now - self._catching_up_since}
            self._catching_up_since = None

    def with_report(self, scalars: Mapping[str, float], batches: int) -> dict[str, float]:
        """Return ``scalars`` plus this rank's metrics, for ``finish_step``.

        Call when this rank has finished computing. It may be called again for the same step.

        Args:
            scalars: The step's scalars, including this rank's "tokens" as ``tokens_of`` counts them, if it
                processed any.
            batches: The number of batches by which this group advances the data positions.
        """
        self._own_tokens = scalars.get("tokens", 0.0) * self._ranks / self._copies
        report = dict(self._unsent)
        report[BATCHES] = batches
        # The groups agree on the id of this start through the mean of their clocks.
        if not self._run_stats.start_id:
            report[CLOCK] = time.time()
        # The run's reports read "data_tokens".
        scalars = {**scalars, "data_tokens": scalars.get("tokens", 0.0) / self._copies}
        # Scalars are summed over the ranks, so divide to report the group's mean.
        return {**scalars, **{name: value / self._ranks for name, value in report.items()}}

    def finished(self, outcome: StepOutcome, quorum_id: int) -> None:
        """Record the outcome of a step that ran under ``quorum_id``."""
        if outcome.refused:
            self._unsent[REFUSALS] = self._unsent.get(REFUSALS, 0.0) + 1
            self._update_loggers(outcome.head.step, writes=False)
            return
        context = self._context
        layout = context.port.layout
        tokens = outcome.scalars.get("tokens", 0.0) / self._copies
        self._run_stats.commit(outcome, quorum_id, tokens, time.time())
        slow = self._throughput.commit(outcome.head.step, outcome.speeds, time.monotonic())
        is_idle = not self._own_tokens and not outcome.catching_up
        # The scalars of a group without weight are not summed, so it sends them again.
        if outcome.contributed:
            self._unsent = {}
        elif tokens and is_idle:
            # A hot spare may be the writer, so it shows the throughput of the groups that compute.
            readers = outcome.contributors * self._ranks / (layout.cp * layout.tp * layout.pp)
            context.port.count_throughput(round(tokens / readers))
        writes = context.manager.is_writer_group()
        self._update_loggers(outcome.head.step, writes)
        if writes and dist.get_rank() == 0:
            for text in slow:
                logger.warning("%s", text)
                context.warn(text)

    def _update_loggers(self, commits: int, writes: bool) -> None:
        """Begin or end this group's term as the writer, and tell the loggers which step is committed."""
        run_stats = self._run_stats
        step = commits * self._window
        if not (writes and run_stats.start_id):
            self._term = None
        elif self._term is None or self._term.start_id != run_stats.start_id:
            start_step = run_stats.start_step * self._window
            self._term = Term(run_stats.run_id, run_stats.start_id, start_step, from_step=step - self._window)
        for shared_logger in self._context.shared_loggers:
            shared_logger.committed(step, self._term, done=step >= self._context.port.total_steps)

    def take_values(self) -> dict[str, float]:
        """Return the metrics to log now, and start the next logging interval."""
        run_stats = self._run_stats
        if run_stats.committed_at is None:
            return {}
        values = run_stats.values(self._batches_read()) | self._throughput.take_values()
        seconds = 0.0 if self._logged_s is None else run_stats.elapsed_s - self._logged_s
        if seconds > 0:
            values["ft/committed_tokens_per_second"] = (run_stats.tokens - self._logged_tokens) / seconds
        self._logged_s = run_stats.elapsed_s
        self._logged_tokens = run_stats.tokens
        if self._windowed:
            values["ft/syncs"] = self._context.manager.current_step()
        return values

    # --- the end ------------------------------------------------------------------------------------------------------

    def last_step_committed(self) -> None:
        """Call on all ranks of a group that holds the final state, before its last save and validation."""
        job = job_of(self._context.manager)
        if any(job.group.exchange(bool(self._context.shared_loggers))):
            self._complete = job.peers.announce_last_output("metrics")

    def training_ended(self) -> None:
        """Have the last points written, by another group if the writer has died. No commit elects one any more."""
        if (complete := self._complete) is not None:
            self._complete = None
            complete(self._write_last_points)

    def _write_last_points(self) -> None:
        """Wait for the sinks now, because the event log is closed before they are."""
        self._become_writer()
        for shared_logger in self._context.shared_loggers:
            if not shared_logger.settle():
                text = f"{shared_logger.sink_name} may lack the last points, because it could not be written to when training ended"
                report_loss(self._context, Reservation(Code.METRICS_LOST, text, is_guess=True))

    def _check_handover(self, handover: Handover) -> None:
        if loss := handover.loss(self._context.port.is_logged, skips_steps=self._windowed):
            report_loss(self._context, loss)

    def saved_before_leaving(self) -> None:
        """Write the last points if this group has become the writer of a job that stops. Call on all ranks.

        The previous writer may hang with points that a resumed job would not log again.
        """
        job = job_of(self._context.manager)
        role = job.writer.role
        if not role.is_leaving:
            return
        # Without the Lighthouse every group appoints itself, although the writer is probably alive.
        if job.group.from_leader(lambda: role.is_writer_group and not role.is_self_appointed):
            self._become_writer()

    def _become_writer(self) -> None:
        if self._term is None:
            self._update_loggers(self._context.manager.current_step(), writes=True)

    def _batches_read(self) -> int:
        return sum(self._context.manager.positions.values())


def report_loss(context: Context, reservation: Reservation) -> None:
    """Give the verdict a reservation about a sink. Unlike ``Context.warn``, this works on whichever rank logs."""
    context.report(reservation, reservation.text)
