"""A rank that outlives its group frees the old model before its program builds the next."""

import gc
import weakref

import pytest
import torch

from lighthouse.common.messages import Head
from torchft_plus.core.manager import surviving_rank
from torchft_plus.core.state.joiner import kept
from torchft_plus.state import StateRegistry


@pytest.fixture(autouse=True)
def without_collector():
    """As under TorchTitan."""
    gc.disable()
    yield
    gc.enable()
    kept.forget()


def ended_trainer():
    """Return a reference cycle that holds a model and its optimizer, as a trainer does."""
    model = torch.nn.Linear(2, 2)
    trainer = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=0.1)}
    trainer["itself"] = trainer
    state = StateRegistry()
    state.register_module("model", model)
    state.register_optimizer("optimizer", trainer["optimizer"])
    surviving_rank.keep_shard(state, Head(1, 1))
    return trainer


def test_a_model_that_a_thread_holds_at_the_first_collection_is_freed(monkeypatch, caplog):
    held = [ended_trainer()]
    model = weakref.ref(held[0]["model"])
    collect = gc.collect

    def collect_and_end_the_thread():
        collect()
        held.clear()

    monkeypatch.setattr(gc, "collect", collect_and_end_the_thread)
    surviving_rank._release(lambda: None)
    assert model() is None
    assert "not free" not in caplog.text


def test_a_model_that_the_program_keeps_gets_one_warning(monkeypatch, caplog):
    monkeypatch.setattr(surviving_rank, "RELEASE_MODEL_S", 0.01)
    trainer = ended_trainer()
    surviving_rank._release(lambda: None)
    surviving_rank._release(lambda: None)
    assert trainer and caplog.text.count("its memory is not free") == 1
