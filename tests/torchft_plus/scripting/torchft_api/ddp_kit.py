"""Building blocks for the loops of ``ddp_loops.py``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

STEPS = 4


class Kit:
    """The context that a loop gets: one group's rank, with torch's DDP or with ours."""

    def __init__(self, rank: int, manager: Any = None) -> None:
        self.rank = rank
        self.manager = manager
        self.ours = manager is not None
        self._models: list[nn.Module] = []

    def wrap(self, module: nn.Module, **options: Any) -> Any:
        """Wrap it. torch's wrapper is set to find unused parameters; ours needs no setting."""
        self._models.append(module)
        if not self.ours:
            options = {"find_unused_parameters": True, **options}
            return nn.parallel.DistributedDataParallel(module, broadcast_buffers=False, **options)
        from torchft_plus import DistributedDataParallel

        self.manager.state.register_module(f"model_{len(self._models)}", module)
        return DistributedDataParallel(self.manager, module)

    def step_by(self, optimizer: torch.optim.Optimizer) -> Any:
        from torchft_plus import Optimizer

        return Optimizer(self.manager, optimizer) if self.ours else optimizer

    def batch(self, step: int, part: int = 0) -> tuple[torch.Tensor, torch.Tensor]:
        generator = torch.Generator().manual_seed(1000 * step + 10 * self.rank + part)
        x = torch.randn(6, 4, generator=generator)
        return x, x.sum(1, keepdim=True)

    def numbers(self) -> list[float]:
        return [float(p.detach().double().sum()) for model in self._models for p in model.parameters()]


def mlp(seed: int = 0) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))


def loss_of(output: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return (output - y).square().mean()


def clip(model: nn.Module, most: float = 0.05) -> float:
    return float(nn.utils.clip_grad_norm_(model.parameters(), most))


Step = Callable[[Kit, Any, nn.Module, Any, int], float | None]


def per_step(step: Step, make: Callable[[], nn.Module] = mlp) -> Callable[[Kit], list[float]]:
    """A loop of zero_grad, ``step`` (which ends with backward), clipping and the optimizer's step."""

    def loop(kit: Kit) -> list[float]:
        model = make()
        wrapped = kit.wrap(model)
        optimizer = kit.step_by(torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9))
        seen: list[float] = []
        for number in range(STEPS):
            optimizer.zero_grad()
            step(kit, wrapped, model, optimizer, number)
            seen.append(clip(model))
            optimizer.step()
            seen += kit.numbers()
        return seen

    return loop
