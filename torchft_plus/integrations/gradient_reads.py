"""Notices a script that uses the gradients while they are the sum of only some of a step's batches."""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from typing import Any

import torch

from torchft_plus.process.patching import replaced
from torchft_plus.reduce.backward import current_task

_MACHINERY = ("torchft_plus.", "torch._", "torch.autograd", "torch.distributed", "torch.utils")


@contextmanager
def gradient_readers(parameters: Iterable[torch.Tensor]) -> Generator[list[str]]:
    """Yield a list that receives the functions which read ``.grad`` of ``parameters`` outside a backward.

    This also shows changes through ``.grad.data``, which no version counter does. It slows down every read of ``.grad``.
    """
    watched, readers = set(map(id, parameters)), list[str]()
    original: Any = torch.Tensor.grad

    def read(tensor: torch.Tensor) -> torch.Tensor | None:
        if id(tensor) in watched and current_task() == -1:
            caller = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
            if not caller.f_globals.get("__name__", "").startswith(_MACHINERY):
                readers.append(caller.f_code.co_qualname)
        return original.__get__(tensor)

    with replaced(torch.Tensor, grad=property(read, original.__set__, original.__delete__)):
        yield readers
