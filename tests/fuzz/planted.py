"""Bugs for the fuzzer to find: each is planted into the product by replacing one of its functions.

A fuzzer that finds none of them proves nothing by finding nothing.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import torch

from fuzz.features import Loop

VARIABLE = "FUZZ_PLANT"


def plant(name: str) -> None:
    """Plant the bug ``name`` in this process and its children; "" plants nothing."""
    if name:
        BUGS[name][0]()


def _one_parameter_is_not_averaged() -> None:
    from torchft_plus.core.reduce.reducer import GradientReducer

    write_back = GradientReducer.write_back

    def planted(self: Any, total_weight: float) -> None:
        _, parameter = self.reduced_parameters()[0]
        local = None if parameter.grad is None else parameter.grad.clone()
        write_back(self, total_weight)
        if local is not None and parameter.grad is not None:
            parameter.grad.copy_(local)

    GradientReducer.write_back = planted  # type: ignore[method-assign]


def _the_divisor_is_off_by_one() -> None:
    from torchft_plus.core.reduce.reducer import GradientReducer

    write_back = GradientReducer.write_back
    GradientReducer.write_back = lambda self, total_weight: write_back(self, total_weight + 1)  # type: ignore


def _the_step_is_applied_before_the_vote() -> None:
    from torchft_plus.scripting.torchft_api.manager import Manager
    from torchft_plus.scripting.torchft_api.optim import Optimizer

    def planted(self: Any, closure: Any = None) -> None:
        manager: Manager = self.manager
        if manager.is_participating():
            self.optim.step()
            manager.should_commit()
        elif manager.should_commit():
            manager.record_or_step([self.optim], self.optim.step)

    Optimizer.step = planted  # type: ignore[method-assign]


def _momentum_is_forgotten_at_a_heal() -> None:
    from torchft_plus.core.state.joiner.catch_up import CatchUp
    from torchft_plus.core.state.model.sources import OptimizerSource

    replay = CatchUp.replay

    def planted(self: Any, *arguments: Any, **named: Any) -> bool:
        in_sync = replay(self, *arguments, **named)
        if in_sync:
            for source in self._registry._sources.values():
                if isinstance(source, OptimizerSource):
                    for state in source.optimizer.state.values():
                        for value in state.values():
                            if isinstance(value, torch.Tensor) and value.dim() > 0:
                                value.zero_()
        return in_sync

    CatchUp.replay = planted  # type: ignore[method-assign]


def _clipping_is_ignored() -> None:
    from torchft_plus.core.reduce.reducer import GradientReducer
    from torchft_plus.scripting.torchft_api.manager import Manager

    write_back, record_or_step = GradientReducer.write_back, Manager.record_or_step
    averages: dict[torch.Tensor, torch.Tensor] = {}

    def keep(self: Any, total_weight: float) -> None:
        write_back(self, total_weight)
        averages.clear()
        for _, parameter in self.reduced_parameters():
            if parameter.grad is not None:
                averages[parameter] = parameter.grad.clone()

    def unclip(self: Any, *arguments: Any, **named: Any) -> Any:
        for parameter, average in averages.items():
            if parameter.grad is not None:
                parameter.grad.copy_(average)
        return record_or_step(self, *arguments, **named)

    GradientReducer.write_back, Manager.record_or_step = keep, unclip  # type: ignore[method-assign]


def _buffers_stay_local() -> None:
    from torchft_plus.core.reduce.model_buffers import ModelBuffers

    ModelBuffers.write_back = lambda self, total_weight: None  # type: ignore[method-assign]


def _a_step_that_is_not_finite_is_applied() -> None:
    from torchft_plus.core.reduce.reducer import GradientReducer

    post = GradientReducer.post

    def planted(self: Any, communicator: Any) -> Any:
        import dataclasses

        return dataclasses.replace(post(self, communicator), finite=True)

    GradientReducer.post = planted  # type: ignore[method-assign]


BUGS: dict[str, tuple[Callable[[], None], Callable[[Loop], bool]]] = {
    "one parameter is not averaged": (_one_parameter_is_not_averaged, lambda loop: loop.style == "wrapper"),
    "the divisor is off by one": (_the_divisor_is_off_by_one, lambda loop: loop.style == "wrapper"),
    "the step is applied before the vote": (
        _the_step_is_applied_before_the_vote,
        lambda loop: (
            loop.style == "calls"
            and loop.calls.vote == "optimizer"
            and loop.calls.how != "unwaited"
            # it dies when the others have seen their results, so that the step is refused
            and [(fault.kind, fault.point, fault.delay_ms) for fault in loop.faults[:1]]
            == [("kill", "reduced", 0)]
        ),
    ),
    "momentum is forgotten at a heal": (
        _momentum_is_forgotten_at_a_heal,
        lambda loop: (
            loop.optimizer != "sgd_plain"
            and loop.style == "wrapper"
            and any(fault.kind == "kill" for fault in loop.faults)
        ),
    ),
    "clipping is ignored": (_clipping_is_ignored, lambda loop: loop.style == "wrapper" and bool(loop.clip)),
    "buffers stay local": (
        _buffers_stay_local,
        lambda loop: bool(set(loop.model.buffers) & {"batchnorm", "inplace", "rebind"}),
    ),
    "a step that is not finite is applied": (
        _a_step_that_is_not_finite_is_applied,
        lambda loop: loop.check_finite,
    ),
}
"""How to plant it, and which loops can show it."""


def plant_from_environment() -> None:
    plant(os.environ.get(VARIABLE, ""))
