"""A version holds the state at the step boundary or is not served, however it is registered and whenever requested."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from torchft_plus import DistributedDataParallel, Manager, Optimizer
from torchft_plus.core.manager.training.outcome import RegistrationError
from torchft_plus.core.state.errors import StateError
from torchft_plus.integrations.common.job import Job


@pytest.mark.each_row_once
@pytest.mark.parametrize("sam", [False, True])
@pytest.mark.parametrize("way", ["module", "callables", "callables that copy"])
def test_a_version_captured_after_the_forward_has_the_state_at_the_boundary(
    manager: Manager, way: str, sam: bool
) -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    if way == "module":
        manager.state.register_module("user", model)
    else:
        save = model.state_dict if way == "callables" else lambda: copy.deepcopy(model.state_dict())
        manager.set_state_dict_fns(model.load_state_dict, save)
    wrapped = DistributedDataParallel(manager, model)
    optimizer = Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
    for _ in range(6):  # In its first steps a process compares contents, too.
        optimizer.zero_grad()
        wrapped(torch.randn(8, 4)).square().sum().backward()
        optimizer.step()
    before = copy.deepcopy(model.state_dict())
    manager.start_step()
    early = dict(manager.state.snapshot_of_boundary().entries)
    wrapped(torch.randn(8, 4))
    assert torch.equal(early["user/1.running_mean"].local, before["1.running_mean"])
    if sam:
        with torch.no_grad():
            model[0].weight.add_(1.0)
    if sam or way == "callables that copy":
        with pytest.raises(StateError, match="changed within the step"):
            manager.state.snapshot_of_boundary()
        return
    late = dict(manager.state.snapshot_of_boundary().entries)
    assert all(torch.equal(late[f"user/{name}"].local, tensor) for name, tensor in before.items())


@pytest.mark.parametrize("through_data", [False, True])
def test_an_object_of_a_framework_is_sent_as_it_was_when_the_step_began(manager, through_data):
    job, own = Job(manager), {"batches": 0, "per_batch": torch.zeros(2), "per_step": torch.zeros(2)}
    model = job.wrap_model(nn.Linear(1, 1))
    optimizer = job.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    job.register_object("Hook", own.copy, own.update)
    for step in range(7):
        manager.start_step()
        own["batches"] += 1
        (own["per_batch"].data if through_data else own["per_batch"]).add_(1)
        if step == 0:
            with pytest.raises(StateError, match="per_batch' was changed within the step"):
                manager.state.snapshot_of_boundary()
        else:
            sent = manager.state.snapshot_of_boundary()
            tensors = {name: entry.local for name, entry in sent.entries}
            assert sent.trees["Hook state"]["batches"] == step
            assert tensors["Hook state/per_batch"].tolist() == [step, step]
            assert tensors["Hook state/per_step"].data_ptr() == own["per_step"].data_ptr()
        model(torch.ones(1)).sum().backward()
        optimizer.step()
        own["per_step"] += 1


def test_state_that_cannot_be_received_is_refused_before_the_first_step(manager: Manager) -> None:
    model = nn.Linear(2, 2)
    model.register_buffer("mask", torch.ones(1).expand(4))
    manager.state.register_module("model", model)
    with pytest.raises(RegistrationError, match="'model/mask' was expanded"):
        manager.start_step()


def test_local_buffers_behind_callables_do_not_change_the_digest(manager: Manager) -> None:
    model = nn.BatchNorm1d(4)
    manager.set_state_dict_fns(model.load_state_dict, model.state_dict)
    wrapped = DistributedDataParallel(manager, model, buffers="local")
    manager.start_step()
    before = manager.state.digest()
    wrapped(torch.randn(8, 4))
    assert manager.state.digest() == before
