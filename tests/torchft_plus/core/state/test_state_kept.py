"""State that a surviving rank has kept is not fetched again if it is bit-identical to the donors'."""

from __future__ import annotations

from contextlib import closing

import pytest
import torch
from state_replicas import apply, fetch, head_at, serve

from torchft_plus.core.state.joiner import kept
from torchft_plus.state import StateRegistry, StateServer

THEIRS = {"w": torch.arange(6.0), "frozen": torch.arange(100.0)} | {
    f"small {index}": torch.full((2,), index, dtype=torch.int16) for index in range(40)
}


def registry_of(tensors: dict[str, torch.Tensor]) -> StateRegistry:
    registry = StateRegistry()
    registry.register_tensors("x", lambda: tensors)
    return registry


def fetched_bytes() -> int:
    ours = {name: torch.full_like(tensor, -1) for name, tensor in THEIRS.items()}
    with closing(StateServer(registry_of(THEIRS))) as server:
        serve(server, head_at(1))
        report = fetch(registry := registry_of(ours), head_at(1), server.address)
    apply(registry, report)
    assert all(torch.equal(ours[name], THEIRS[name]) for name in THEIRS)
    return report.size_bytes


def test_kept_state_is_used_for_one_fetch_only() -> None:
    kept.keep(registry_of(THEIRS))
    assert [fetched_bytes(), fetched_bytes()] == [0, 24 + 400 + 160]


@pytest.mark.parametrize(
    "tensor", [torch.tensor([0.0, 1, 2, 3, 4, 4.5]), torch.arange(5.0)], ids=["half updated", "another shape"]
)
def test_only_a_tensor_that_differs_is_fetched(tensor: torch.Tensor) -> None:
    kept.keep(registry_of(THEIRS | {"w": tensor}))
    assert fetched_bytes() == 24
