"""``Manager.warm_up``, and the settings for the size and format of what is sent."""

from __future__ import annotations

import copy

import pytest
import torch
from support.small_loops import backward, both, net, sgd, wrap
from torch import nn

from torchft_plus import DiLoCo, Manager
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.reduce.codec import codec


@pytest.mark.parametrize("compiled", [False, pytest.param(True, marks=pytest.mark.e2e)])
def test_a_warm_up_joins_no_quorum_and_has_no_side_effects(manager: Manager, compiled: bool) -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(0.5), nn.Linear(4, 1))
    plain, graphs = copy.deepcopy(model), []
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    if compiled:
        # Dynamo traces the forward of a user's module, but not of torch's own containers.
        model.forward = torch.compile(
            lambda batch: nn.Sequential.forward(model, batch),
            backend=lambda graph, inputs: graphs.append(graph) or graph,
        )

    def train(module: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        for _ in range(3):
            optimizer.zero_grad()
            module(torch.randn(8, 4)).square().sum().backward()
            optimizer.step()

    torch.manual_seed(1)
    with manager.warm_up(wrapped):
        wrapped(torch.randn(8, 4)).sum().backward()
    assert not manager.started and all(one.grad is None for one in model.parameters())
    warmed = len(graphs)
    train(wrapped, optimizer)
    assert manager.current_step() == 3 and len(graphs) == warmed and bool(warmed) == compiled
    torch.manual_seed(1)
    train(plain, torch.optim.SGD(plain.parameters(), 0.1))
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=0)


def test_a_warm_up_refuses_steps_and_comes_first(manager: Manager) -> None:
    model = net()
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    with pytest.raises(TypeError, match=r"warm_up\(model\)"), manager.warm_up():
        pass
    with pytest.raises(ManagerError, match="inside warm_up"), manager.warm_up(wrapped):
        optimizer.zero_grad()
    optimizer.zero_grad()
    backward(wrapped)
    optimizer.step()
    assert manager.current_step() == 1
    with pytest.raises(ManagerError, match="after the first step"), manager.warm_up(wrapped):
        pass


@pytest.mark.parametrize("diloco", [False, True])
def test_the_settings_choose_the_wire_format(diloco: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The average of 1/3 and 1/3 arrives rounded to bfloat16. One of the groups has warmed up."""
    monkeypatch.setenv("TORCHFT_PLUS_GRADIENT_CODEC", "bf16")

    def run(manager: Manager, rank: int) -> float:
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        inner, outer = (torch.optim.SGD(model.parameters(), 1.0) for _ in range(2))
        wrapped = model if diloco else wrap(manager, model)
        if rank:
            with manager.warm_up(wrapped):
                wrapped(torch.ones(1)).backward()
        if diloco:
            with DiLoCo(manager, [model], inner, outer, sync_every=1):
                model(torch.full((1,), 1 / 3)).backward()
                inner.step()
            return -model.weight.item()
        optimizer = sgd(manager, model)
        wrapped(torch.full((1,), 1 / 3)).backward()
        gradient = model.weight.grad.item()
        optimizer.step()
        return gradient

    assert both(run) == [torch.tensor(1 / 3).bfloat16().item()] * 2


def test_arguments_override_the_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCHFT_PLUS_BUCKET_CAP_MB", "0.5")
    monkeypatch.setenv("TORCHFT_PLUS_GRADIENT_CODEC", "bf16")

    def run(manager: Manager, rank: int) -> tuple[int, str]:
        model = nn.ParameterList(torch.zeros(100_000) for _ in range(12))
        reducer = wrap(
            manager, model, **({"bucket_cap_mb": 25, "codec": codec("int8")} if rank else {})
        ).reducer
        return len(reducer._buckets), reducer._codec.name

    (small, by_setting), (large, by_argument) = both(run)
    assert (by_setting, by_argument) == ("bf16", "int8") and small >= 6 and large == 2
