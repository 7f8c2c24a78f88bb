"""A fetch that skips the tensors which the joiner already has."""

from __future__ import annotations

from contextlib import closing

import pytest
import torch
from state_replicas import apply, fetch, head_at, serve

from torchft_plus.state import StateRegistry
from torchft_plus.state.donor.server import StateServer
from torchft_plus.state.model.manifest import PIECE_BYTES


def state_of(tensors: dict[str, torch.Tensor]) -> StateRegistry:
    registry = StateRegistry()
    registry.register_tensors("shared", lambda: {name: tensors[name] for name in "abc"})
    registry.register_tensors("unshared", lambda: {"d": tensors["d"]}, shared=False)
    return registry


@pytest.mark.parametrize(
    ("spoilt", "pieces"), [("", 2), ("a", 4), ("b", 4), ("ac", 5), ("abcd", 6), ("d", 2)]
)
def test_only_pieces_with_a_differing_or_unshared_tensor_are_fetched(spoilt: str, pieces: int) -> None:
    """Each tensor takes one piece and a half; "b" and "c" begin in pieces 1 and 3, and "d" in piece 4."""
    torch.manual_seed(0)
    theirs = {name: torch.rand(3 * PIECE_BYTES // 8) for name in "abcd"}
    ours = {name: tensor.clone() for name, tensor in theirs.items()}
    for name in spoilt:
        ours[name][-1] += 1
    with closing(StateServer(state_of(theirs))) as server:
        serve(server, head_at(1))
        report = fetch(registry := state_of(ours), head_at(1), server.address, only_differing=True)
    apply(registry, report)
    assert all(torch.equal(ours[name], theirs[name]) for name in theirs)
    assert report.size_bytes == pieces * PIECE_BYTES
