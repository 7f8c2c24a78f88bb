"""The ``TrainerPort`` of torchtitan 0.5, which differs from 0.4's in how a step is logged."""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from torchft_plus.titan.stock.port import committed_log
from torchft_plus.titan.training.data import Batch
from torchft_plus.titan.training.port import Events
from torchft_plus.titan.training.session import Session
from torchft_plus.titan.v04.port import Port


class Port05(Port):
    """See ``Port``. 0.5 takes the FLOPs and the loss's own metrics from the result of ``forward_backward``."""

    def __init__(self, session: Session, trainer: Any) -> None:
        super().__init__(session, trainer)
        self._reduce_op = importlib.import_module("torchtitan.components.loss").loss_metric_reduce_op
        self._accumulated: list[tuple[Any, float]] = []
        """The result of each ``accumulate`` of this step, and the number of tokens by which its loss was divided."""
        self._valid_tokens = 0.0
        self._others_tokens = 0

    def run_step(self, step: int, batches: Iterator[Batch]) -> None:
        self._accumulated.clear()
        self._valid_tokens = 0.0
        self._others_tokens = 0
        super().run_step(step, batches)

    def accumulate(self, batches: Sequence[Any], counts: torch.Tensor, valid_tokens: float) -> torch.Tensor:
        result = self._accumulate(batches, counts, valid_tokens)
        self._accumulated.append((result, valid_tokens))
        self._valid_tokens += float(counts[0])
        return result.loss

    def count_throughput(self, tokens: int) -> None:
        super().count_throughput(tokens)
        self._others_tokens += tokens

    def results_for(self, placeholder: Any) -> dict[str, Any]:
        """The metrics are those of the micro-batches that this group has computed."""
        flops = sum(result.num_flops for result, _ in self._accumulated)
        if self._others_tokens:
            batches = self._others_tokens / self._training.num_tokens_per_microbatch_per_dp_rank
            flops += round(batches * self._engine.flops_estimator(placeholder.as_input_dict()))
        metrics = [
            [self._scaled(values, divisor / max(1.0, self._valid_tokens)) for values in group]
            for result, divisor in self._accumulated
            for group in result.loss_metrics
        ]
        return {"loss_metrics": metrics, "num_flops": flops}

    def _scaled(self, metrics: dict[str, torch.Tensor], factor: float) -> dict[str, torch.Tensor]:
        return {
            key: value * factor if self._reduce_op(key) == "sum" else value for key, value in metrics.items()
        }

    def _intercept_log(self, events: Events) -> None:
        """torchtitan would emit a step's values during the next step, which a group that leaves does not take."""
        processor = self._processor
        queue = processor.log_async

        def log_now(step: int, mean: float, largest: float, *rest: Any, **named: Any) -> None:
            queue(step, *torch.tensor([mean, largest], dtype=torch.float64), *rest, **named)
            processor.flush()

        processor.log_async = committed_log(log_now, processor, events)
