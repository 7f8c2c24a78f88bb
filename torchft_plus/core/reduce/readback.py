"""Reads many scalars from the devices with one wait for each, and lets the host work before that wait."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import chain
from typing import Any

import torch

from torchft_plus.core.reduce.streams import streams_for


class Readback:
    """Collects tensors without dimensions (``add``), joins them on their devices (``queue``), and reads them at first use.

    On a GPU, they must come from the current stream or from the packing stream. They are joined and read on the latter, so
    work that the trainer queues after ``queue`` does not lengthen the wait.
    """

    def __init__(self) -> None:
        self._values: list[torch.Tensor] = []
        self._joined: list[tuple[torch.Tensor, list[int]]] | None = None
        """One tensor for each accelerator, and the places of its elements in ``_values``. None until ``queue``."""
        self._numbers: list[float] | None = None

    def add(self, values: Sequence[torch.Tensor]) -> Callable[[], list[float]]:
        """Include ``values``, which must not change any more. Return a function that waits for them and returns them."""
        assert self._joined is None, "add() comes before queue()"
        part = slice(len(self._values), len(self._values) + len(values))
        self._values += values
        return lambda: self._read()[part]

    @property
    def waits(self) -> bool:
        """Whether reading waits for an accelerator."""
        return not all(value.is_cpu for value in self._values)

    @torch.no_grad()
    def queue(self) -> None:
        """Queue the kernels that join the values, unless that has been done. This does not wait."""
        if self._joined is not None:
            return
        places: dict[torch.device, dict[torch.dtype, list[int]]] = {}
        for place, value in enumerate(self._values):
            if not value.is_cpu:
                places.setdefault(value.device, {}).setdefault(value.dtype, []).append(place)
        self._joined = []
        for device, by_dtype in places.items():
            with _reading(device, follows_trainer=True):
                # A stack of mixed dtypes would launch a kernel for each tensor, and may round.
                stacks = [torch.stack([self._values[place] for place in some]) for some in by_dtype.values()]
                joined = stacks[0] if len(stacks) == 1 else torch.cat([_widened(stack) for stack in stacks])
            self._joined.append((joined, [*chain(*by_dtype.values())]))

    def _read(self) -> list[float]:
        if self._numbers is None:
            self.queue()
            numbers = [float(value.item()) if value.is_cpu else 0.0 for value in self._values]
            for joined, places in self._joined or ():
                with _reading(joined.device, follows_trainer=False):
                    copied: list[float] = joined.tolist()  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
                for place, number in zip(places, copied, strict=True):
                    numbers[place] = float(number)
            self._numbers = numbers
        return self._numbers


def read_scalars(values: Sequence[torch.Tensor]) -> list[float]:
    """Return the values of tensors without dimensions, with one wait for each accelerator."""
    return Readback().add(values)()


def _reading(device: torch.device, follows_trainer: bool) -> AbstractContextManager[Any]:
    if device.type != "cuda":
        return nullcontext()
    streams = streams_for(device)
    return streams.packing([streams.mark()] if follows_trainer else [])


def _widened(values: torch.Tensor) -> torch.Tensor:
    return values.double() if values.is_cuda else values.float()  # Not every accelerator has float64.
