"""Undoes the effects of a forward and backward pass that belongs to no step (``Manager.warm_up``)."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import contextmanager

import torch
from torch import nn


@contextmanager
def without_trace(models: Sequence[nn.Module]) -> Generator[None]:
    """Restore the gradients and buffers of ``models``, and torch's random generators, after the block."""
    gradients = {tensor: tensor.grad for model in models for tensor in model.parameters()}
    buffers = [
        (module, name, buffer, buffer.detach().clone())
        for model in models
        for module in model.modules()
        for name, buffer in module.named_buffers(recurse=False)
    ]
    for parameter in gradients:
        parameter.grad = None
    try:
        with torch.random.fork_rng(
            devices=[torch.cuda.current_device()] if torch.cuda.is_initialized() else []
        ):
            yield
    finally:
        for parameter, gradient in gradients.items():
            parameter.grad = gradient
        with torch.no_grad():
            for module, name, buffer, saved in buffers:
                now = getattr(module, name, None)
                # A buffer that has changed its shape is a cache, whose owner may remember the new size.
                if isinstance(now, torch.Tensor) and now.shape == saved.shape == buffer.shape:
                    setattr(module, name, buffer if _is_expanded(buffer) else buffer.copy_(saved))


def _is_expanded(tensor: torch.Tensor) -> bool:
    """Return whether elements of ``tensor`` share memory, so that nothing can have written to it in place."""
    return tensor.layout is torch.strided and any(
        size > 1 and stride == 0 for size, stride in zip(tensor.shape, tensor.stride(), strict=True)
    )
