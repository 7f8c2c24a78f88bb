"""Notices a script that uses the gradients while they are the sum of only some of a step's batches."""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from typing import Any

import torch

from torchft_plus.core.process.patching import replaced

_MACHINERY = ("torchft_plus.", "torch._", "torch.autograd", "torch.distributed", "torch.utils")


@contextmanager
def noting_gradient_reads(parameters: Iterable[torch.Tensor], readers: list[str]) -> Generator[None]:
    """Append to ``readers`` the functions that read ``.grad`` of ``parameters`` within the block.

    This also shows changes through ``.grad.data``, which no version counter does. It slows down every read of ``.grad``.
    """
    watched = set(map(id, parameters))
    original: Any = torch.Tensor.grad

    def read(tensor: torch.Tensor) -> torch.Tensor | None:
        if id(tensor) in watched:
            caller = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
            if not caller.f_globals.get("__name__", "").startswith(_MACHINERY):
                readers.append(caller.f_code.co_qualname)
        return original.__get__(tensor)

    with replaced(torch.Tensor, grad=property(read, original.__set__, original.__delete__)):
        yield
