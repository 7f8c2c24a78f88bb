"""A copy of the registered state, which a group can return to, and which is sent to a restarted group."""

from __future__ import annotations

import functools
import json
from collections.abc import Container
from typing import Any, cast

import torch

from torchft_plus.core.state.model.registry import StateRegistry, attributes_of


@torch.no_grad()
def copy_state(state: StateRegistry, omitted: Container[str]) -> dict[str, Any]:
    """Return a copy of all sources but the ``omitted`` ones, as a tree that can itself be registered."""
    captured = {name: source.capture() for name, source in state.sources.items() if name not in omitted}
    tensors = {name: entry.tensor for capture in captured.values() for name, entry in capture.entries.items()}
    return {
        "plain": json.dumps({name: [capture.values, capture.tree] for name, capture in captured.items()}),
        "attributes": attributes_of(state).capture(),
        "names": list(tensors),
        "tensors": [tensor.detach().clone() for tensor in tensors.values()],
    }


@torch.no_grad()
def restore_state(state: StateRegistry, copy: dict[str, Any]) -> None:
    """Return to the result of ``copy_state``, which stays valid."""
    tensors = dict(zip(copy["names"], copy["tensors"], strict=True))
    own = functools.cache(lambda name: tensors[name].clone())
    parts = [(state.sources[name], *plain) for name, plain in json.loads(copy["plain"]).items()]
    for source, values, _ in parts:
        source.apply_values(values)
        if not source.has_tree:
            for name, entry in source.capture().entries.items():
                entry.tensor.copy_(tensors[name])
    for source, _, tree in parts:  # The code that loads a tree may read parameters and buffers.
        source.apply_tree(tree, own)
    attributes_of(state).receive(copy.get("attributes"))
    state.watchlist.refresh()


def with_own_containers(value: Any) -> Any:
    """Copy the nested dicts and lists, which their owner may change, but not the tensors in them."""
    if type(value) is list:
        return [with_own_containers(item) for item in cast("list[Any]", value)]
    if type(value) is dict:
        return {key: with_own_containers(item) for key, item in cast("dict[Any, Any]", value).items()}
    return value
