"""Connects torchtitan's metrics to the protocol's steps (docs/monitoring.md)."""

from __future__ import annotations

import importlib
import logging
import math
import re
import time
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, replace
from typing import Any

import torch
import torch.distributed as dist

from torchft_plus.manager.training.outcome import StepOutcome
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.metrics.curve import Curve, Term
from torchft_plus.titan.metrics.ledger import BATCHES, CLOCK, HEAL_SECONDS, HEALS, REFUSALS, Ledger
from torchft_plus.titan.metrics.tensorboard_sink import TensorBoardSink
from torchft_plus.titan.metrics.throughput import Throughput
from torchft_plus.titan.metrics.wandb_sink import WandbSink

logger = logging.getLogger(__name__)

_MIN_CYCLE_STEPS = 10


@contextmanager
def curves_for_loggers(plugin: TitanConfig) -> Generator[list[Curve]]:
    """Make torchtitan build a ``Curve`` instead of each logger within the block, and yield the list of them.

    torchtitan's loggers cannot be wrapped afterwards, because each has started its own run by then.
    """
    stock: Any = importlib.import_module("torchtitan.components.metrics")
    curves: list[Curve] = []

    def tensorboard(log_dir: str, tag: str | None = None) -> Curve:
        curves.append(Curve(TensorBoardSink(*_shared_folder(log_dir, plugin)), tag))
        return curves[-1]

    def wandb(log_dir: str, config_dict: Any = None, tag: str | None = None) -> Curve:
        # torchtitan 0.2 passes its JobConfig.
        config = config_dict.to_dict() if hasattr(config_dict, "to_dict") else config_dict
        curves.append(Curve(WandbSink(log_dir, config, _shared_folder(log_dir, plugin)[1]), tag))
        return curves[-1]

    loggers = stock.TensorBoardLogger, stock.WandBLogger
    stock.TensorBoardLogger, stock.WandBLogger = tensorboard, wandb
    try:
        yield curves
    finally:
        stock.TensorBoardLogger, stock.WandBLogger = loggers


def _shared_folder(log_dir: str, plugin: TitanConfig) -> tuple[str, str]:
    """Return torchtitan's folder without the group name and timestamp, and its rank suffix ("rank_3") if all ranks write."""
    match = re.fullmatch(r"(.*/)\d{8}-\d{4}(?:/replica_[^/]+)?(?:/(rank_\d+))?", log_dir)
    folder, rank = (match[1], match[2] or "") if match else (f"{log_dir}/", "")
    if plugin.group_size > 1:
        folder = "/".join(folder.rsplit(f"/{plugin.replica_name}/", 1))
    return folder, rank


class FaultToleranceMetrics:
    """One rank's part in the metrics of the run. Its ``StepMode`` calls ``started``, ``with_report`` and ``finished``.

    Args:
        trainer: the ``FaultTolerantMixin``, with torchtitan's parts built.
        window: inner steps between two syncs, if commits are syncs.
    """

    def __init__(self, trainer: Any, window: int | None = None) -> None:
        plugin, dims = trainer.plugin, trainer.parallel_dims
        self._trainer = trainer
        self._synchronises, self._window = window is not None, window or 1
        self._ranks = dist.get_world_size()
        self._copies = trainer.tokens_of(torch.empty(dims.cp)) * dims.tp * dims.pp
        """How many times the scalar "tokens" counts each token, because several ranks hold the same batch."""
        self._ledger = Ledger()
        self._throughput = Throughput(
            plugin.replica_index, plugin.group_size, math.ceil(_MIN_CYCLE_STEPS / self._window)
        )
        self._term: Term | None = None
        self._untold: dict[str, float] = {}
        """Scalars to send with the next step that this group contributes to."""
        self._catching_up_since: float | None = None
        self._computing_since: float | None = None
        self._computed_at = self._own_tokens = 0.0
        self._logged: tuple[float, float] | None = None
        """The ledger's seconds and tokens at the last logged step."""

    # --- set-up and checkpoints --------------------------------------------------------------------------------------

    def wrap_log(self, mode: Any) -> None:
        """Make torchtitan log only the steps that ``mode`` counts, with the run's loss and the fault tolerance metrics."""
        processor = self._trainer.metrics_processor
        log = processor.log

        def log_committed(
            step: int, global_avg_loss: float, global_max_loss: float, *rest: Any, **named: Any
        ) -> None:
            if not mode.counts or mode.catching_up:
                return
            # torchtitan divides by the number of batches read since the last log, which may be zero.
            if not processor.data_loading_times:
                processor.data_loading_times.append(0.0)
            more = {**(named.pop("extra_metrics", None) or {}), **self._take_values()}
            loss = mode.mean_loss(global_avg_loss)
            log(step, loss, max(loss, global_max_loss), *rest, extra_metrics=more, **named)

        processor.log = log_committed

    def join(self, saved: Mapping[str, Any]) -> None:
        """Restore the counters once the Manager has its head. ``saved`` is the checkpoint's ``to_save`` result, or empty."""
        lost = 0
        # A checkpoint from another folder starts a new experiment.
        if saved and saved["folder"] == self._trainer.checkpointer.folder:
            self._ledger, lost = replace(Ledger(**saved["ledger"]), start_id=""), saved["batches_lost"]
        self._ledger.batches = self._batches_read() - lost  # A resumed run may split the data differently.
        # Each group has its own clock, so the values are left out of the digest.
        self._trainer.manager.state.register_values(
            "titan_metrics", lambda: asdict(self._ledger), self._take_ledger, shared=False
        )

    def to_save(self) -> dict[str, Any]:
        """Plain values for a checkpoint."""
        if not self._ledger.run_id:
            return {}
        return {
            "folder": getattr(self._trainer.checkpointer, "folder", ""),
            "ledger": asdict(self._ledger),
            "batches_lost": self._batches_read() - self._ledger.batches,
        }

    def _take_ledger(self, values: dict[str, Any]) -> None:
        self._ledger, self._logged = Ledger(**values), None

    # --- a step ------------------------------------------------------------------------------------------------------

    def started(self, catching_up: bool, now: float) -> None:
        """Record the start of a step, at monotonic time ``now`` in seconds."""
        if catching_up and self._catching_up_since is None:
            self._catching_up_since = now
        elif not catching_up and self._catching_up_since is not None:
            self._untold |= {HEALS: 1.0, HEAL_SECONDS: now - self._catching_up_since}
            self._catching_up_since = None

    def with_report(self, scalars: Mapping[str, float], positions: Mapping[str, int]) -> dict[str, float]:
        """Return ``scalars`` plus this rank's metrics, for ``finish_step``.

        Call when this rank has finished computing. It may be called again for the same step.

        Args:
            scalars: The step's scalars, including this rank's "tokens" as ``tokens_of`` counts them, if it
                processed any.
            positions: The data positions, as for ``finish_step``.
        """
        manager = self._trainer.manager
        self._computed_at = time.monotonic()
        self._own_tokens = scalars.get("tokens", 0.0) * self._ranks / self._copies
        before = manager.positions
        report = self._untold | self._throughput.report(manager.current_step() + 1)
        report[BATCHES] = sum(position - before.get(name, 0) for name, position in positions.items())
        if not self._ledger.start_id:
            report[CLOCK] = time.time()
        # Scalars are summed over the ranks, so divide to report the group's mean.
        scalars = {
            **scalars,
            "data_tokens": scalars.get("tokens", 0.0) / self._copies,
        }  # "data_tokens" is for the run's reports.
        return {**scalars, **{name: value / self._ranks for name, value in report.items()}}

    def finished(self, outcome: StepOutcome, quorum_id: int) -> None:
        """Record the outcome of a step that ran under ``quorum_id``."""
        now = time.monotonic()
        since, self._computing_since = self._computing_since, now if outcome.contributed else None
        if outcome.refused:
            self._untold[REFUSALS] = self._untold.get(REFUSALS, 0.0) + 1
            self._tell_curves(outcome, writes=False)
            return
        trainer = self._trainer
        tokens = outcome.scalars.get("tokens", 0.0) / self._copies
        self._ledger.commit(outcome, quorum_id, tokens, time.time())
        slow = self._throughput.commit(outcome.head.step, outcome.scalars, now)
        if outcome.contributed:
            self._untold = {}
            if since is not None:
                self._throughput.measured(self._computed_at - since, self._own_tokens)
        elif tokens and not (self._own_tokens or outcome.catching_up):
            # A hot spare may be the writer, so it shows the throughput of the groups that compute.
            readers = outcome.contributors * self._ranks / trainer.parallel_dims.non_data_parallel_size
            trainer.metrics_processor.ntokens_since_last_log += round(tokens / readers)
        writes = trainer.manager.participating_rank() == 0
        self._tell_curves(outcome, writes)
        for text in slow if writes and dist.get_rank() == 0 else ():
            logger.warning("%s", text)
            trainer.manager.events.emit("warning", text=text)

    def _tell_curves(self, outcome: StepOutcome, writes: bool) -> None:
        ledger, step = self._ledger, outcome.head.step * self._window
        if not (writes and ledger.start_id):
            self._term = None
        elif self._term is None or self._term.start_id != ledger.start_id:
            self._term = Term(
                ledger.run_id, ledger.start_id, ledger.start_step * self._window, step - self._window
            )
        for curve in self._trainer.curves:
            curve.committed(step, self._term, done=step >= self._trainer.training_config.steps)

    def _take_values(self) -> dict[str, float]:
        ledger = self._ledger
        if ledger.committed_at is None:
            return {}
        values = ledger.values(self._batches_read()) | self._throughput.take_values()
        before, self._logged = self._logged, (ledger.elapsed_s, ledger.tokens)
        if before is not None and ledger.elapsed_s > before[0]:
            values["ft/committed_tokens_per_second"] = (ledger.tokens - before[1]) / (
                ledger.elapsed_s - before[0]
            )
        if self._synchronises:
            values["ft/syncs"] = self._trainer.manager.current_step()
        return values

    def _batches_read(self) -> int:
        return sum(self._trainer.manager.positions.values())
