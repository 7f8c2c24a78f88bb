"""A metric that a forward collects is noticed wherever it is kept, and an ordinary forward is not taken for one."""

import functools
import logging
import sys
import types
import weakref
from collections import defaultdict

import numpy as np
import pytest
import torch
import transformers
from torch import nn

from torchft_plus.integrations.hf import collected

TOTALS = defaultdict(int)
LOGGER = logging.getLogger(__name__)
stats = types.ModuleType("stats")
stats.count = 0


class Slotted:
    __slots__ = ("count",)

    def __init__(self):
        self.count = 0


class Model(nn.Module):
    """``kept`` is an attribute, which ``collect`` gets in each forward."""

    def __init__(self, kept=None, collect=lambda kept: None):
        super().__init__()
        self.layer = nn.Linear(2, 1)
        self.kept = kept
        self.collect = collect

    def forward(self, x):
        self.collect(self.kept)
        LOGGER.debug("forward")
        return self.layer(x)


def changes(model, batch=None):
    """Return whether an evaluation changes what the model can reach."""
    before = collected.snapshot(model)
    with torch.no_grad():
        for _ in range(2):
            model.eval()(torch.ones(1, 2) if batch is None else batch)
    return before != collected.snapshot(model)


def add_one(holder, key):
    holder[key] = holder[key] + 1


@pytest.mark.parametrize(
    ("kept", "collect"),
    [
        pytest.param([], lambda kept: kept.append(1), id="a list"),
        pytest.param({"a": {"b": {"c": [0]}}}, lambda kept: add_one(kept["a"]["b"]["c"], 0), id="deep"),
        pytest.param([0] * 1000, lambda kept: add_one(kept, 999), id="wide"),
        pytest.param(np.zeros(1000), lambda kept: add_one(kept, 999), id="an array"),
        pytest.param(torch.zeros(1000), lambda kept: add_one(kept, 999), id="a tensor"),
        pytest.param([torch.zeros(1000)], lambda kept: add_one(kept, 0), id="a replaced tensor"),
        pytest.param(torch.zeros(1), lambda kept: kept.data.add_(1), id="through data"),
        pytest.param(Slotted(), lambda kept: setattr(kept, "count", kept.count + 1), id="slots"),
        pytest.param([""], lambda kept: kept.__setitem__(0, kept[0] + "x"), id="text"),
    ],
)
def test_a_metric_in_an_attribute_is_noticed(kept, collect):
    assert changes(Model(kept, collect))


def in_a_global(*_):
    TOTALS["correct"] += 1


def in_a_module(*_):
    stats.count += 1


def through_a_helper(*_):
    in_a_global()


def in_a_closure():
    count = 0

    def collect(*_):
        nonlocal count
        count += 1

    return collect


class Counted:
    count = 0

    def collect(self, *_):
        type(self).count += 1


@pytest.mark.parametrize("is_hook", [False, True], ids=["forward", "hook"])
@pytest.mark.parametrize(
    "collect",
    [
        in_a_global,
        in_a_module,
        through_a_helper,
        in_a_closure(),
        Counted().collect,
        functools.partial(in_a_global),
    ],
)
def test_a_metric_outside_the_model_is_noticed(collect, is_hook):
    model = nn.Linear(2, 1) if is_hook else Model(None, collect)
    if is_hook:
        model.register_forward_hook(collect)
    assert changes(model)


def test_a_hook_that_collects_on_a_module_of_a_library_is_noticed():
    layer = nn.Linear(2, 1)
    layer.calls = 0
    layer.register_forward_hook(lambda module, *_: setattr(module, "calls", module.calls + 1))
    assert changes(layer)


def test_a_corpus_is_not_read_and_an_unreadable_value_does_not_raise(tmp_path):
    with open(tmp_path / "corpus", "wb") as file:
        file.truncate(1 << 40)
    assert collected.snapshot(Model(np.memmap(tmp_path / "corpus", mode="r"))).is_complete
    assert not collected.snapshot(Model(np.memmap(tmp_path / "corpus", mode="r+"))).is_complete
    assert not collected.snapshot(Model([weakref.proxy(Counted())])).is_complete


def test_an_ordinary_forward_changes_nothing():
    cycle = [float("nan"), torch.full([2], torch.nan), sys.stdout]
    cycle.append(cycle)
    assert not changes(Model(cycle))

    class Own(transformers.LlamaForCausalLM):
        pass

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = Own(transformers.LlamaConfig(vocab_size=8, **sizes))
    model(torch.ones(1, 2, dtype=torch.long))
    assert not changes(model, torch.ones(1, 2, dtype=torch.long))


def test_a_model_that_is_too_large_to_search_says_so():
    assert collected.snapshot(Model([0] * 1000)).is_complete
    assert not collected.snapshot(Model([0] * 300_000)).is_complete
