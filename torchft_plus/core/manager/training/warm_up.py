"""Undoes the effects of a forward and backward pass that belongs to no step (``Manager.warm_up``)."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import contextmanager

import torch
from torch import nn

from torchft_plus.core.state.model.memory import is_expanded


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
        devices = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []
        with torch.random.fork_rng(devices=devices):
            yield
    finally:
        for parameter, gradient in gradients.items():
            parameter.grad = gradient
        with torch.no_grad():
            for module, name, buffer, saved in buffers:
                current = getattr(module, name, None)
                # A buffer that has changed its shape is a cache, whose owner may remember the new size.
                if isinstance(current, torch.Tensor) and current.shape == saved.shape == buffer.shape:
                    # If elements share memory, nothing can have written to the buffer in place.
                    is_unwritable = buffer.layout is torch.strided and is_expanded(buffer)
                    setattr(module, name, buffer if is_unwritable else buffer.copy_(saved))
