"""How a step with only part of the global batch affects the learning rate (``lr_scale``) and run length (``budget``)."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import contextmanager
from typing import NamedTuple

from torch.optim import Optimizer


@contextmanager
def scaled_rates(optimizers: Iterable[Optimizer], factor: float) -> Generator[None]:
    """Scale the learning rates within the block. The original objects are restored, because schedulers may read them."""
    rates = [
        (group, group["lr"]) for optimizer in optimizers for group in optimizer.param_groups if factor != 1
    ]
    for group, rate in rates:
        group["lr"] = rate * factor
    try:
        yield
    finally:
        for group, rate in rates:
            group["lr"] = rate


class TokenBudget(NamedTuple):
    """A budget of ``steps`` full batches, each of which adds ``step_tokens`` to torchtitan's ``ntokens_seen``."""

    steps: int
    step_tokens: int

    def steps_left(self, tokens: int) -> int:
        """Return the number of steps left after ``tokens`` tokens, assuming that all further batches are full."""
        return max(0, self.steps - tokens // self.step_tokens)
