"""One more logger of torchtitan's metrics processor, which writes the events for the launcher's console."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

import torch.distributed as dist

from lighthouse.common.events import EventLog
from torchft_plus.titan.training.port import TrainerPort

_A100_FLOPS = 312e12
"""Before 0.5, torchtitan assumes this peak for every device that it does not know."""


def add_event_logger(processor: Any, port: TrainerPort, events: Callable[[], EventLog]) -> None:
    """Add the logger on the first rank of the pipeline stage that has the loss.

    Every group logs, so that no figure is lost with the writer.

    Args:
        processor: torchtitan's metrics processor.
        port: The trainer that it belongs to.
        events: Returns this rank's event log, which exists only once training has started.
    """
    ranks_per_stage = dist.get_world_size() // port.layout.pp
    if not port.layout.has_loss or dist.get_rank() % ranks_per_stage:
        return
    # torchtitan asks lspci, so even a job on the CPU may get the peak of a GPU.
    logger = _EventLogger(events, knows_peak=port.device.type != "cpu" and not _assumes_a100(processor))
    if hasattr(processor, "loggers"):
        processor.loggers.append(logger)
        return
    # Before 0.5 there is a single logger, which is no container unless TensorBoard or W&B is enabled.
    stock_log = processor.logger.log

    def log_to_both(metrics: Mapping[str, Any], step: int) -> None:
        logger.log(metrics, step)
        stock_log(metrics, step)

    processor.logger.log = log_to_both


def _assumes_a100(processor: Any) -> bool:
    is_a100 = re.search(r"A100(?!\d)", processor.device_memory_monitor.device_name)
    return processor.gpu_peak_flops == _A100_FLOPS and not is_a100


class _EventLogger:
    def __init__(self, events: Callable[[], EventLog], knows_peak: bool) -> None:
        self._events = events
        self._knows_peak = knows_peak

    def log(self, metrics: Mapping[str, Any], step: int) -> None:
        if (loss := metrics.get("validation_metrics/loss")) is not None:
            self._events().emit("validated", step=step, loss=float(loss))
        if (norm := metrics.get("grad_norm")) is not None:
            peak = self._peak_tokens_per_s(metrics)
            self._events().emit("metrics", step=step, grad_norm=float(norm), peak_tokens_per_s=peak)

    def close(self) -> None:
        """Do nothing, because the Manager closes the event log."""

    def _peak_tokens_per_s(self, metrics: Mapping[str, Any]) -> float | None:
        """Return the group's speed at an MFU of 100 %. Its own MFU is not the job's: it rises as it stands in for others."""
        mfu_percent = metrics.get("mfu(%)")
        device_tokens_per_s = metrics.get("throughput(tps)")
        if not (self._knows_peak and mfu_percent and device_tokens_per_s):
            return None
        return float(100 * device_tokens_per_s / mfu_percent) * dist.get_world_size()
