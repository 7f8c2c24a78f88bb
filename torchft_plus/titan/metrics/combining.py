"""Combines the losses of a batch's parts into the figures that the stock job logs for the whole. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

MEAN_LOSS = "loss_metrics/global_avg_loss"
MAX_LOSS = "loss_metrics/global_max_loss"


@dataclass(frozen=True, slots=True)
class Part:
    """The metrics of some batches. Each is a mean over ``tokens``, unless it ``is_extreme``."""

    tokens: float
    metrics: dict[str, float] = field(default_factory=dict[str, float])


def is_extreme(name: str) -> bool:
    """Return whether a metric is a maximum or a minimum. torchtitan tells that by its name too."""
    return name.endswith(("/max", "/min"))


def extreme_of(name: str, values: Sequence[float]) -> float:
    """Return the value of a metric that ``is_extreme``, given those of its parts."""
    return max(values) if name.endswith("/max") else min(values)


def combined(parts: Sequence[Part]) -> dict[str, float]:
    """Return the metrics of all ``parts`` together. At least one of them must have tokens."""
    tokens = sum(part.tokens for part in parts)
    whole: dict[str, float] = {}
    for name in dict.fromkeys(name for part in parts for name in part.metrics):
        having = [part for part in parts if name in part.metrics]
        if is_extreme(name):
            whole[name] = extreme_of(name, [part.metrics[name] for part in having])
        else:
            whole[name] = sum(part.metrics[name] * part.tokens for part in having) / tokens
    return whole
