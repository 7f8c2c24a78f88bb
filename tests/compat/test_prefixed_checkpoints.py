"""Checkpoints made with torch's ``get_state_dict(wrapper, optimizer)`` load, whichever release wrote them."""

import copy
import sys

import pytest
import torch
import torch.distributed.checkpoint as dcp
from stored_state import lone_manager
from torch import nn
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict

from torchft_plus import DistributedDataParallel, Optimizer
from torchft_plus.migrations.prefixed_checkpoints import current_names

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


class WrapperOf010(nn.Module):
    """To torch, the wrapper of 0.1.0 was a plain module that held the model as ``module``."""

    def __init__(self, module):
        super().__init__()
        self.module = module


def build(seed):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))
    model[2].weight = model[0].weight
    groups = [{"params": model[0].parameters(), "lr": 0.1 + seed}, {"params": model[1].parameters()}]
    return model, torch.optim.AdamW([*groups, {"params": [model[2].bias]}])


def trained():
    model, optimizer = build(1)
    for _ in range(2):
        model(torch.randn(8, 4)).exp().sum().backward()
        optimizer.step()
    return model, optimizer


def state_of(root, optimizer, options=None):
    return dict(zip(("model", "optim"), get_state_dict(root, optimizer, options=options), strict=True))


@pytest.mark.parametrize("storage", ["dcp", "torch.save"])
@pytest.mark.parametrize("layout", ["alone", "in a parent", "flattened optimizer"])
@pytest.mark.parametrize("writer", ["0.1.0", "0.2.0"])
def test_unchanged_code_restores_the_model_and_the_optimizer(writer, layout, storage, tmp_path):
    def placed(module):
        return nn.ModuleDict({"encoder": module}) if layout == "in a parent" else module

    options = StateDictOptions(flatten_optimizer_state_dict=layout == "flattened optimizer")
    expected_model, expected_optimizer = trained()
    wrapped = WrapperOf010(expected_model) if writer == "0.1.0" else expected_model
    state = copy.deepcopy(state_of(placed(wrapped), expected_optimizer, options))
    assert all(("module." in key) == (writer == "0.1.0") for key in state["model"])

    model, optimizer = build(2)
    with lone_manager() as manager:
        root = placed(DistributedDataParallel(manager, model))
        if storage == "dcp":
            dcp.save(state, checkpoint_id=tmp_path, no_dist=True)
            state = state_of(root, optimizer, options)
            dcp.load(state, checkpoint_id=tmp_path, no_dist=True)
        set_state_dict(
            root, optimizer, model_state_dict=state["model"], optim_state_dict=state["optim"], options=options
        )
    torch.testing.assert_close(model.state_dict(), expected_model.state_dict(), rtol=0, atol=0)
    found, expected = optimizer.state_dict(), expected_optimizer.state_dict()
    torch.testing.assert_close(found["state"], expected["state"], rtol=0, atol=0)
    assert found["param_groups"] == expected["param_groups"]


def test_torch_has_its_own_functions_from_the_first_step_on():
    def functions():
        module = sys.modules[get_state_dict.__module__]
        planning = dcp.DefaultLoadPlanner.create_local_plan
        return planning, module._load_model_state_dict, module._load_optim_state_dict

    model, optimizer = build(2)
    with lone_manager() as manager:
        wrapper, stepping = DistributedDataParallel(manager, model), Optimizer(manager, optimizer)
        state_of(wrapper, optimizer)
        assert all(hasattr(function, "__wrapped__") for function in functions())
        stock = tuple(function.__wrapped__ for function in functions())
        stepping.zero_grad()
        wrapper(torch.randn(8, 4)).sum().backward()
        stepping.step()
        state_of(wrapper, optimizer)
        assert functions() == stock


def test_a_checkpoint_of_another_model_is_still_refused(tmp_path):
    dcp.save({"model": WrapperOf010(nn.Linear(4, 4)).state_dict()}, checkpoint_id=tmp_path, no_dist=True)
    model, optimizer = build(2)
    with lone_manager() as manager:
        state = state_of(DistributedDataParallel(manager, model), optimizer)
        with pytest.raises(CheckpointException, match="Missing key"):
            dcp.load(state, checkpoint_id=tmp_path, no_dist=True)


@pytest.mark.parametrize(
    ("wanted", "stored", "renamed"),
    [
        ("a b", "module.a module.c", {"module.a": "a"}),
        ("module.a", "module.module.a", {"module.module.a": "module.a"}),
        ("a", "a module.a", {}),
        ("a module.a", "module.a", {}),
        ("a.b", "module.a.b a.module.b", {}),
        ("a", "submodule.a", {}),
    ],
)
def test_only_missing_and_unambiguous_names_are_renamed(wanted, stored, renamed):
    assert current_names(wanted.split(), stored.split()) == renamed
