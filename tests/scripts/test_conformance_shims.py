"""Each shim of scripts/conformance takes effect under the names by which torchft's tests reach the product."""

import importlib
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from compat.stored_state import lone_manager
from torchft_conformance import shims

from torchft_plus import DiLoCo


@pytest.fixture(autouse=True)
def given(monkeypatch):
    shims.give(partial(monkeypatch.setattr, raising=False))


@pytest.mark.parametrize(
    ("module", "name"), [("process_group", "_rendezvous"), ("checkpointing.http_transport", "_time")]
)
def test_a_private_name_is_in_the_module_that_torchfts_path_resolves_to(module, name):
    assert hasattr(importlib.import_module(f"torchft_plus.{module}"), name)


def test_a_second_vote_is_a_step_of_its_own():
    with lone_manager() as manager:
        manager.state.register_module("model", torch.nn.Linear(2, 1))
        manager.start_quorum()
        assert manager.should_commit()
        assert manager.should_commit()
        assert manager.current_step() == 2


def test_diloco_is_slowed_down_and_shows_its_fragments(monkeypatch):
    pauses = []
    monkeypatch.setattr(shims, "time", SimpleNamespace(sleep=pauses.append))
    model = torch.nn.Linear(2, 1)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    outer = torch.optim.SGD(model.parameters(), lr=0.7)
    with lone_manager() as manager, DiLoCo(manager, [model], inner, outer, sync_every=2):
        for _ in range(2):
            model(torch.ones(2)).sum().backward()
            inner.step()
        fragment = manager._manager_state_dict()["user"]["StreamingDiLoCoFragment_0"]
    assert pauses == [shims.INNER_STEP_S] * 2
    torch.testing.assert_close(fragment["original_parameters"], dict(model.state_dict()))
