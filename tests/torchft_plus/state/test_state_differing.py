"""A fetch that skips the tensors which the joiner already has, and the check of what a script has loaded."""

from __future__ import annotations

from contextlib import closing, nullcontext

import pytest
import torch
from state_replicas import apply, fetch, head_at, serve

from torchft_plus.state import StateRegistry
from torchft_plus.state.donor.server import StateServer
from torchft_plus.state.errors import StateError
from torchft_plus.state.joiner.catch_up import CatchUp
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


@pytest.mark.parametrize("forgets", [False, True])
def test_a_callable_that_does_not_load_everything_is_refused(forgets: bool) -> None:
    def registered(trained: bool) -> StateRegistry:
        model, registry = torch.nn.Linear(3, 2), StateRegistry()
        optimizer = torch.optim.Adam(model.parameters())
        if trained:
            model(torch.ones(3)).sum().backward()
            optimizer.step()

        def load(state) -> None:
            model.load_state_dict(state["model"])
            if not forgets:
                optimizer.load_state_dict(state["optimizer"])

        registry.register_state_dict(
            "user", lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()}, load
        )
        return registry

    catch_up = CatchUp(registry := registered(trained=False), 1 << 20)
    catch_up.checks_load = True
    catch_up.begin(head_at(1))
    with closing(StateServer(registered(trained=True))) as server:
        serve(server, head_at(1))
        report = fetch(registry, head_at(1), server.address)
    assert catch_up.take_values(0)
    with pytest.raises(StateError, match="user/optimizer") if forgets else nullcontext():
        assert catch_up.replay(report)
