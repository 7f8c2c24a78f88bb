"""The ``TrainerPort`` of torchtitan 0.5, which differs from 0.4's in how a step is logged."""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from torchft_plus.titan.metrics.combining import is_extreme
from torchft_plus.titan.stock.port import committed_log
from torchft_plus.titan.training.data import Batch
from torchft_plus.titan.training.port import Events
from torchft_plus.titan.training.session import Session
from torchft_plus.titan.v04.port import Port


class Port05(Port):
    """See ``Port``. 0.5 takes the FLOPs and the loss's own metrics from the result of ``forward_backward``."""

    def __init__(self, session: Session, trainer: Any) -> None:
        super().__init__(session, trainer)
        self._combine = importlib.import_module("torchtitan.components.loss").combine_loss_metrics
        self._loss_metrics: list[dict[str, torch.Tensor]] = []
        """Those of each batch of the last backward."""
        self._flops = 0
        self._others_tokens = 0

    def run_step(self, step: int, batches: Iterator[Batch]) -> None:
        self._flops = 0
        self._others_tokens = 0
        super().run_step(step, batches)

    def compute(self, **named: Any) -> Any:
        result = super().compute(**named)
        self._flops += result.num_flops
        self._loss_metrics = [metrics for group in result.loss_metrics for metrics in group]
        return result

    def take_loss_metrics(self) -> Mapping[str, torch.Tensor]:
        own = {
            name: value if is_extreme(name) else value * self.layout.loss_share
            for name, value in self._combine(self._loss_metrics).items()
        }
        return {**super().take_loss_metrics(), **own}

    def count_throughput(self, tokens: int) -> None:
        super().count_throughput(tokens)
        self._others_tokens += tokens

    def results_for(self, placeholder: Any) -> dict[str, Any]:
        """The session adds the loss's metrics when the step is logged."""
        flops = self._flops
        if self._others_tokens:
            batches = self._others_tokens / self._training.num_tokens_per_microbatch_per_dp_rank
            flops += round(batches * self._engine.flops_estimator(placeholder.as_input_dict()))
        return {"loss_metrics": [], "num_flops": flops}

    def _intercept_log(self, events: Events) -> None:
        """torchtitan would emit a step's values during the next step, which a group that leaves does not take."""
        processor = self._processor
        queue = processor.log_async

        def log_now(step: int, mean: float, largest: float, *rest: Any, **named: Any) -> None:
            queue(step, *torch.tensor([mean, largest], dtype=torch.float64), *rest, **named)
            processor.flush()

        processor.log_async = committed_log(log_now, processor, events)
