"""Formats optimizer options as text that is equal on all replicas for equal values."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, cast

import torch
import xxhash

from torchft_plus.core.state.model.sources import OptimizerSource, StateSource

_FIXED = frozenset({float, int, bool, str, type(None), torch.Tensor})
"""Option types that cannot change in place. For a tensor, only its type is compared here."""


def option_text(value: object) -> str:
    """Format one option. Floats are exact, and other objects are represented by their type."""
    if isinstance(value, bool) or value is None:
        return str(value)
    if isinstance(value, float):
        return float(value).hex()
    if isinstance(value, int):
        return str(int(value))
    if isinstance(value, str):
        return repr(str(value))
    if isinstance(value, list | tuple):
        items = cast("list[object]", value)
        # ``param_names`` has a string for each parameter, and is formatted whenever the learning rate changes.
        text = repr if set(map(type, items)) == {str} else option_text
        return "(" + ", ".join(map(text, items)) + ")"
    if isinstance(value, torch.Tensor):
        return "a tensor"  # The tensor's value is covered by the state digest.
    return type(value).__qualname__


def compared_optimizers(sources: Mapping[str, StateSource]) -> list[tuple[str, torch.optim.Optimizer]]:
    """Return the names and optimizers whose options are compared between the groups."""
    return [
        (name, source.optimizer)
        for name, source in sources.items()
        if isinstance(source, OptimizerSource) and source.compares_values
    ]


def option_values(optimizers: Iterable[tuple[str, torch.optim.Optimizer]]) -> dict[str, str]:
    """Return all options of all parameter groups, with keys like "optimizer group 0 lr"."""
    return {
        f"{name} group {index} {key}": option_text(option)
        for name, optimizer in optimizers
        for index, group in enumerate(cast("list[Mapping[str, Any]]", optimizer.param_groups))
        for key, option in group.items()
        if key != "params"
    }


def options_digest(values: Mapping[str, str]) -> int:
    """Return a digest of ``values``. It is never 0, which means no digest."""
    text = "\0".join(f"{name}={values[name]}" for name in sorted(values))
    return xxhash.xxh3_64_intdigest(text.encode()) or 1


class OptionsDigest:
    """Caches ``options_digest``, and recomputes it only when an option may have changed."""

    def __init__(self) -> None:
        self._seen: list[object] = []
        self._fixed = False
        """True if no option can change in place."""
        self._digest = 0

    def of(self, optimizers: Sequence[tuple[str, torch.optim.Optimizer]]) -> int:
        """Return the current digest."""
        seen: list[object] = []
        for name, optimizer in optimizers:
            for group in optimizer.param_groups:
                seen.append(name)
                seen += group
                seen += [option for key, option in group.items() if key != "params"]
        same = len(seen) == len(self._seen) and all(map(operator.is_, seen, self._seen))
        if not (same and self._fixed):
            self._fixed = all(map(_is_fixed, seen))
            self._seen = seen
            self._digest = options_digest(option_values(optimizers))
        return self._digest


def _is_fixed(option: object) -> bool:
    kind = type(option)
    return kind in _FIXED or (kind is tuple and all(map(_is_fixed, cast("tuple[object, ...]", option))))
