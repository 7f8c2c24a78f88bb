"""Assigns parameters to fragments, and registers the state that is not synchronised but that a joiner needs."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn
from torch.nn import Parameter

from torchft_plus.core.state.model.registry import StateRegistry


def trainable_parameters(modules: Sequence[nn.Module]) -> list[list[tuple[str, Parameter]]]:
    """Return the named trainable parameters of each module. A tied parameter belongs to the first module that has it.

    Raises:
        ValueError: a module has no trainable parameter of its own.
    """
    seen: set[int] = set()
    fragments: list[list[tuple[str, Parameter]]] = []
    for index, module in enumerate(modules):
        own: list[tuple[str, Parameter]] = []
        for name, parameter in module.named_parameters():
            if parameter.requires_grad and id(parameter) not in seen:
                seen.add(id(parameter))
                own.append((f"{index}.{name}", parameter))
        if not own:
            raise ValueError(
                f"fragment {index} of the model has no trainable parameter of its own: remove it from model_fragments"
            )
        fragments.append(own)
    return fragments


def register_rest(state: StateRegistry, modules: Sequence[nn.Module]) -> None:
    """Register frozen parameters, buffers and extra state. Buffers and extra state stay local; a joiner copies its donor's."""
    frozen: dict[str, torch.Tensor] = {}
    buffers: dict[str, torch.Tensor] = {}
    for index, module in enumerate(modules):
        state.register_extra_state(f"local_extra_state_{index}", module, shared=False)
        # Match by identity, not by name: an activation-checkpointing wrapper removes its own prefix from the keys.
        kept = {id(tensor): tensor for tensor in module.state_dict(keep_vars=True).values()}
        for name, parameter in module.named_parameters():
            if not parameter.requires_grad:
                frozen[f"{index}.{name}"] = parameter
        for name, buffer in module.named_buffers():
            if id(buffer) in kept:
                buffers[f"{index}.{name}"] = buffer
    if frozen:
        state.register_tensors("frozen_parameters", lambda: frozen, advanced_by_optimizer=True)
    if buffers:
        state.register_tensors("local_buffers", lambda: buffers, shared=False, changes_in_forward=True)
