"""Tensors are found in whatever a forward returns."""

from __future__ import annotations

from collections import OrderedDict, UserDict, namedtuple
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import nn

from torchft_plus.scripting.torchft_api.outputs import MAX_DEPTH, graph_tensors

Pair = namedtuple("Pair", "a b")


@dataclass(slots=True, frozen=True)
class Slotted:
    inner: Any


class Plain:
    def __init__(self, inner: Any) -> None:
        self.inner = inner

    @property
    def costly(self) -> Any:
        raise AssertionError("no code of an output is run")


class Cyclic:
    def __init__(self, inner: Any) -> None:
        self.me, self.inner = self, inner


def nested(value: Any, depth: int) -> Any:
    for _ in range(depth):
        value = [value]
    return value


@pytest.mark.parametrize(
    "pack",
    [
        lambda t: t,
        lambda t: (1, [t]),
        lambda t: {"a": {"b": t}},
        lambda t: OrderedDict(a=t),
        lambda t: UserDict(a=t),
        lambda t: {t},
        lambda t: Pair(None, t),
        Slotted,
        Plain,
        Cyclic,
        lambda t: Slotted([Plain({"x": t})]),
        lambda t: [t, t, t.detach(), "t"],
        lambda t: nested(t, MAX_DEPTH - 1),
    ],
)
def test_a_tensor_of_the_graph_is_found_once(pack: Any) -> None:
    tensor = torch.ones(2, requires_grad=True) * 2
    assert [id(found) for found in graph_tensors(pack(tensor))] == [id(tensor)]


@pytest.mark.parametrize(
    "pack",
    [
        lambda t: None,
        lambda t: t.detach(),
        lambda t: (part for part in [t]),
        lambda t: lambda: t,
        lambda t: nn.Parameter(t.detach()),
        lambda t: nested(t, MAX_DEPTH),
    ],
)
def test_other_outputs_yield_no_tensors(pack: Any) -> None:
    assert list(graph_tensors(pack(torch.ones(2, requires_grad=True) * 2))) == []
