"""The engine's ``forward_backward`` under fault tolerance, on both sides of a user's override of it.

An override that calls torchtitan's method runs once in a step, with the whole job's token counts. When that method returns
to it, the gradients, the loss and its metrics are the whole job's too. Any other override takes that method's place.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torchtitan.training_engine import ForwardBackwardResult

from torchft_plus.core.config import ConfigError
from torchft_plus.core.device.copies import to_device
from torchft_plus.titan.metrics.combining import is_extreme
from torchft_plus.titan.stock.weights import are_stock
from torchft_plus.titan.training.job_counts import share_of
from torchft_plus.titan.training.session import Session
from torchft_plus.titan.training.step_mode import NO_TOKENS
from torchft_plus.titan.training.trainer_step import TrainerStep
from torchft_plus.titan.v04.port import Port

_Method = Callable[..., ForwardBackwardResult]
_LOSS_COUNTS = "global_loss_token_counts"
_COUNTS = (_LOSS_COUNTS, "global_routing_token_counts")


@dataclass(slots=True)
class _Call:
    """One step's call of the engine."""

    named: dict[str, Any]
    """Its arguments."""
    share: float = 1.0
    """This group's part of the token counts in them. Its gradient is a mean over that part, and has that weight."""
    is_finished: bool = False
    """Whether torchtitan's method has returned to the user's."""


class Backward:
    """Gives the engine's calls to the session's ``TrainerStep``."""

    def __init__(self, session: Session, port: Port, engine: Any) -> None:
        self._session = session
        self._port = port
        self._engine = engine
        self._call: _Call | None = None
        """Set while the user's override runs, if the vote is to be taken within it."""
        for parameter in torch.nn.ModuleList(port.model_parts).parameters() if port.wraps_backward else ():
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(self._refuse_late_gradient)

    @property
    def _step(self) -> TrainerStep:
        return self._session.trainer_step

    def around_engine(self, run: _Method, named: dict[str, Any]) -> ForwardBackwardResult:
        """Answer the trainer's call. ``run`` is the method of the user's engine class, or else torchtitan's."""
        step = self._step
        is_wrapped = self._port.wraps_backward and step.is_shared
        if is_wrapped or not are_stock([self._engine.ft_trainer]):
            step.passes(_batches_in(named), named.get(_LOSS_COUNTS))
        call = self._with_job_counts(named) if step.computes or is_wrapped else _Call(named)
        if not is_wrapped:
            return self._finish(run, call.named, call.share)
        self._call = call
        try:
            result = run(**call.named)
        finally:
            self._call = None
        if not call.is_finished:
            raise ConfigError(
                f"{type(self._engine).__name__}.forward_backward has returned without calling super().forward_backward,"
                " in which the groups finish the step: call that once in every step, or never."
            )
        return result

    def within_engine(self, run: _Method, named: dict[str, Any]) -> ForwardBackwardResult:
        """Answer the call that reaches torchtitan's method, which is ``run``."""
        if (call := self._call) is None:
            return run(**named)
        self._step.engine_passes(_batches_in(named), _have_same_counts(named, call.named))
        result = self._finish(run, named, call.share)
        call.is_finished = True
        return result

    def _refuse_late_gradient(self, _: torch.Tensor) -> None:
        if self._call is not None and self._call.is_finished:
            raise ConfigError(
                f"{type(self._engine).__name__}.forward_backward runs a backward after super().forward_backward, in which"
                " the groups have averaged their gradients: add that term to the loss."
            )

    def _with_job_counts(self, named: dict[str, Any]) -> _Call:
        if not all(key in named for key in _COUNTS):
            return _Call(named)
        own = [torch.as_tensor(named[key]) for key in _COUNTS]
        own_row = cache(lambda: torch.cat([one.reshape(-1).cpu() for one in own]))
        whole = self._step.job_counts(own_row)
        if whole is None or not whole[0]:
            return _Call(named)
        parts = to_device(whole, self._port.device).tensor_split([own[0].numel()])
        counts = {key: part.reshape(one.shape) for key, part, one in zip(_COUNTS, parts, own, strict=True)}
        row = own_row()
        share = share_of(row, whole) if self._port.counts_repair_loss else float(row[0]) / float(whole[0])
        return _Call(named | counts, share or NO_TOKENS / float(whole[0]))

    def _finish(self, run: _Method, named: dict[str, Any], share: float) -> ForwardBackwardResult:
        """Compute the step with ``run`` unless the session does that, and return the result for the trainer."""
        engine = self._engine
        step = self._step
        self._port.backward = run
        results: list[ForwardBackwardResult] = []
        scaled = _scaled(named, share) if step.computes else named

        def compute() -> torch.Tensor:
            results.append(self._port.compute(**scaled))
            return results[-1].loss

        if not step.computes:  # torchtitan's method begins with these two.
            engine.garbage_collector.run(engine.num_completed_steps + 1)
            engine.optim.zero_grad()
        engine.loss = step.forward_backward(compute, scaled.get(_LOSS_COUNTS))
        groups = named["microbatch_groups"]
        engine.num_accumulation_steps = len(groups)
        if results:
            result = results[-1]._replace(loss=engine.loss)
        else:
            result = ForwardBackwardResult(engine.loss, [], **self._port.uncomputed_result(groups[0][0]))
        if step.is_shared and self._port.shows_loss_metrics:
            result = result._replace(loss_metrics=self._job_metrics(groups, result.loss_metrics))
            engine.loss_metrics = result.loss_metrics[-1][-1]
        return result

    def _job_metrics(
        self, groups: list[list[Any]], own: list[list[dict[str, torch.Tensor]]]
    ) -> list[list[dict[str, torch.Tensor]]]:
        """Return the metrics of each batch. A mean adds up to the job's over all batches and the ranks of the loss mesh."""
        layout = self._port.layout
        terms = layout.loss_ranks * sum(map(len, groups))
        of_job = {
            name: torch.full((), value if is_extreme(name) else value / terms, device=self._port.device)
            for name, value in self._step.loss_metrics().items()
            if layout.has_loss
        }
        # What is no single number stays this rank's own.
        return [
            [metrics | of_job for metrics in group] for group in own or [[{}] * len(one) for one in groups]
        ]


def _batches_in(named: dict[str, Any]) -> list[Any]:
    return [batch for group in named["microbatch_groups"] for batch in group]


def _have_same_counts(one: dict[str, Any], other: dict[str, Any]) -> bool:
    return all(one.get(key) is other.get(key) or _values(one[key]) == _values(other[key]) for key in _COUNTS)


def _values(counts: int | torch.Tensor) -> list[float]:
    return torch.as_tensor(counts).reshape(-1).tolist()


def _scaled(named: dict[str, Any], share: float) -> dict[str, Any]:
    if share == 1:
        return named
    return named | {key: (torch.as_tensor(named[key]).double() * share).float() for key in _COUNTS}
