"""Which changes of a module's flags, modes and attributes reach another process, and which stay behind."""

from __future__ import annotations

import functools
import json
import math
import sys

import numpy as np
import pytest
import torch
from torch import nn

from lighthouse.common.messages import Head
from torchft_plus.core.sentinel.whole_digest import ATTRIBUTES, WholeDigest
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.registry import StateRegistry, attributes_of
from torchft_plus.scripting.watch.marks import marks_of


class Rotary(nn.Module):
    def __init__(self):
        super().__init__()
        self.length = 2
        self.register_buffer("table", torch.ones(2), persistent=False)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.dropout, self.rotary = nn.Linear(2, 2), nn.Dropout(0.5), Rotary()
        self.scale, self.stage, self.kind, self.limit, self.outputs = 1.0, 0, "plain", None, []
        self._alpha, self._calls = None, 0


class Rank:
    def __init__(self, begins=True, **own):
        self.net, self.state, self.steps = Net(), StateRegistry(), 0
        vars(self.net).update(own)
        self.state.register_module("model", self.net)
        self.attributes = attributes_of(self.state)
        if begins:
            self.attributes.training_begins(after_set_up=True)

    def begin(self, begins_iteration=True):
        self.attributes.step_begins(self.steps, in_sync=True, begins_iteration=begins_iteration)

    def finish(self):
        self.attributes.step_computed()
        self.attributes.step_finished(in_sync=True)
        self.steps += 1

    def train(self, steps, within=lambda net: None):
        for _ in range(steps):
            self.begin()
            within(self.net)
            self.finish()

    def join(self, donor):
        self.attributes.receive(donor.state.snapshot_of_boundary().attributes)
        return self

    def digests(self, on_trial=False):
        whole = WholeDigest(self.state)
        whole.step_begins(Head(1, 1), at_once=on_trial)
        return whole.digests(Head(1, 1), 100)


def halve(net):
    net.scale *= 0.5


def test_every_kind_of_change_arrives_and_is_passed_on():
    donor = Rank()
    changes = {
        "scale": math.inf,
        "stage": 2,
        "kind": "focal",
        "limit": 3,
        "is_late": True,
        "_alpha": np.float64(0.1),
    }
    vars(donor.net).update(changes)
    donor.net.first.bias.requires_grad_(False)
    donor.net.dropout.eval().p = 0.1
    second = Rank().join(donor)
    second.net.stage += 1
    net = Rank().join(second).net
    assert {name: getattr(net, name) for name in changes} == changes | {"stage": 3}
    assert (net.first.weight.requires_grad, net.first.bias.requires_grad) == (True, False)
    assert (net.training, net.dropout.training, net.dropout.p) == (True, False, 0.1)


def test_a_model_without_changes_adds_nothing_to_a_snapshot():
    rank = Rank()
    rank.train(5)
    assert rank.state.snapshot().attributes == ""


def test_what_the_set_up_gave_a_group_stays_its_own(caplog):
    donor, joiner = Rank(group=0, seed=0), Rank(group=1, seed=100)
    donor.net.seed += 1
    joiner.join(donor)
    assert (joiner.net.group, joiner.net.seed) == (1, 100)
    assert "'seed'" in caplog.text and "'group'" not in caplog.text
    assert joiner.digests() == donor.digests()


def test_the_bookkeeping_of_libraries_neither_travels_nor_holds_other_changes_back():
    donor = Rank()
    vars(donor.net).update(
        _calls=5, _current_fx_name="step", _handle=object(), ds_grads_remaining=1, pre_bwd_fn=Net
    )
    donor.net.forward = donor.net.forward
    donor.net.register_forward_hook(lambda *_: None)
    donor.net.outputs = [torch.tensor(0.5), 1.0]
    halve(donor.net)
    assert vars(Rank().join(donor).net).items() >= {"_calls": 0, "scale": 0.5}.items()
    assert list(json.loads(donor.attributes.capture())["changed"]) == ["0.scale"]


@pytest.mark.parametrize(
    "grow",
    [
        lambda rotary: setattr(rotary, "table", torch.ones(4)),
        lambda rotary: rotary.table.add_(1),
        lambda rotary: setattr(rotary, "_cache", {"cos": (torch.ones(4),)}),
        lambda rotary: setattr(rotary, "kernel", lambda: None),
        lambda rotary: setattr(rotary, "inner", nn.Identity()),
    ],
    ids=["buffer", "in place", "private", "object", "submodule"],
)
def test_an_attribute_stays_behind_with_an_object_that_it_may_describe(grow, caplog):
    donor = Rank()
    grow(donor.net.rotary)
    donor.net.rotary.eval().length = 4
    halve(donor.net)
    joiner = Rank().join(donor)
    assert (joiner.net.rotary.length, joiner.net.rotary.training, joiner.net.scale) == (2, False, 0.5)
    assert "'rotary.length'" in caplog.text
    assert joiner.digests() == donor.digests()


def test_the_modes_of_an_evaluation_stay_behind_unless_the_framework_knows_those_of_training():
    donor, lagging = Rank(), Rank()
    for rank in (donor, lagging):
        rank.net.dropout.eval()
        rank.train(1)
    modes = {module: module.training for module in donor.net.modules()}
    donor.net.eval()
    assert all(module.training for module in Rank().join(donor).net.modules())
    assert not lagging.join(donor).net.dropout.training
    donor.attributes.modules.set_aside({(module, "training"): mode for module, mode in modes.items()})
    assert [module.training for module in Rank().join(donor).net.modules()] == list(modes.values())


def test_a_model_that_trains_in_evaluation_mode_passes_that_on():
    donor = Rank()
    donor.train(1, Net.eval)
    assert not any(module.training for module in Rank().join(donor).net.modules())


def test_a_snapshot_from_the_middle_of_a_step_lacks_what_the_step_has_done():
    def advance(net):
        halve(net)
        net.first.requires_grad_(False)

    donor = Rank()
    for _ in range(6):
        donor.train(1, advance)
        donor.net.first.requires_grad_(True)
    donor.begin()
    advance(donor.net)
    for _ in range(2):  # A GAN's iteration has a second step, but a joiner starts at the first.
        net = Rank().join(donor).net
        assert (net.scale, net.first.weight.requires_grad) == (0.5**6, True)
        donor.finish()
        donor.begin(begins_iteration=False)


def test_a_group_that_has_fallen_behind_gets_a_change_back():
    donor, lagging = Rank(), Rank()
    lagging.net.first.requires_grad_(False)
    lagging.attributes.receive(None)
    assert not lagging.net.first.weight.requires_grad
    assert lagging.join(donor).net.first.weight.requires_grad


@pytest.mark.parametrize(
    ("after_load", "after_set_up", "expected"),
    [
        pytest.param(lambda net: None, False, 0.5, id="untouched"),
        pytest.param(halve, False, 0.25, id="the loop continues from it"),
        pytest.param(lambda net: setattr(net, "scale", 1.0), True, 0.5, id="the set-up repeats itself"),
        pytest.param(lambda net: setattr(net, "scale", 1.0), False, 1.0, id="the loop changes it back"),
        pytest.param(lambda net: setattr(net, "scale", 3.0), True, 3.0, id="the script wants another value"),
    ],
)
def test_a_checkpoint_that_is_loaded_before_training_begins(after_load, after_set_up, expected):
    saver, resumed = Rank(), Rank(begins=False)
    halve(saver.net)
    resumed.attributes.receive(saver.state.snapshot().attributes)
    after_load(resumed.net)
    resumed.attributes.training_begins(after_set_up=after_set_up)
    resumed.attributes.restore()
    assert resumed.net.scale == Rank().join(resumed).net.scale == expected


def test_only_the_check_of_a_replay_compares_attributes_and_only_lasting_ones():
    donor = Rank()
    donor.train(3, lambda net: setattr(net, "last_loss", float(donor.steps)))
    halve(donor.net)
    joiner = Rank().join(donor)
    donor.net.last_loss = 7.0
    donor.net.eval()
    assert joiner.digests() == donor.digests()
    donor.net.first.requires_grad_(False)
    assert [name for name, _ in joiner.digests().items() - donor.digests().items()] == [ATTRIBUTES]
    assert joiner.digests(on_trial=True) == donor.digests(on_trial=True)
    assert joiner.state.digest() == donor.state.digest()


def test_an_ordinary_step_does_not_search_the_model(monkeypatch):
    rank, searched = Rank(), []
    rank.train(10, halve)
    monkeypatch.setattr(
        "torchft_plus.core.state.model.watched_modules.own_attributes", lambda one: searched.append(one) or []
    )
    rank.train(6, halve)
    assert not searched
    rank.train(1)
    assert searched


def calls_of_a_searched_step(layers, kind=nn.Linear, settings=0):
    """Count the Python calls in a step with two searches. Every parameter has a library's hook, as under a reducer."""
    rank, events = Rank(begins=False), []
    rank.net.layers = nn.Sequential(*(kind(2, 2) for _ in range(layers)))
    for layer in rank.net.layers:
        vars(layer).update({f"{prefix}size{n}": n for n in range(settings) for prefix in ("", "_")})
        for parameter in layer.parameters():
            parameter.register_post_accumulate_grad_hook(functools.partial(nn.init.zeros_))
    rank.state.register_module("layers", rank.net.layers)
    rank.attributes.training_begins(after_set_up=True)
    rank.train(8)
    sys.setprofile(lambda frame, event, _: events.append(event))
    try:
        rank.train(1)
    finally:
        sys.setprofile(None)
    return events.count("call")


def test_a_search_makes_a_few_calls_for_each_module_and_none_for_a_number():
    assert calls_of_a_searched_step(10, settings=20) == calls_of_a_searched_step(10)
    assert calls_of_a_searched_step(30) - calls_of_a_searched_step(10) <= 20 * 34


def test_a_search_keeps_no_objects_of_torchtitans_layers():
    layer = type("Linear", (nn.Linear,), {"__module__": "torchtitan.models"})
    assert calls_of_a_searched_step(30, layer) - calls_of_a_searched_step(10, layer) <= 20 * 27


def test_a_hook_of_the_script_is_counted_for_each_owner_however_it_is_bound():
    rank = Rank()
    modules, first = rank.attributes.modules, rank.net.first
    for hook in (functools.partial(nn.init.zeros_), functools.partial(halve), halve):
        first.weight.register_post_accumulate_grad_hook(hook)
    first.bias.register_hook(rank.train)
    first.register_forward_hook(functools.partial(rank.train))
    first.register_forward_pre_hook(first.extra_repr)
    rank.net.dropout.forward = halve
    assert modules.hooks() == {"0.first.weight": 2, "0.first.bias": 1, "0.first": 1, "0.dropout": 1}


@pytest.mark.parametrize("changed", ["[]", '{"0.scale": 1}', '{"0.scale": ["1.0", "[1]"]}', "{"])
def test_malformed_changes_are_refused(changed):
    with pytest.raises(StateError, match="malformed"):
        Rank().attributes.receive(
            f'{{"changed": {changed}, "withheld": [], "restless": [], "has_modes": true}}'
        )


def test_a_value_that_only_another_ranks_forward_has_changed_so_far_stays_this_ranks_own():
    ranks = [Rank(), Rank()]
    for step in range(5):
        rows = {}
        for number, rank in enumerate(ranks):
            forwards = rank.attributes.forwards
            forwards.search_with(functools.partial(marks_of, rank.attributes.modules.by_path, (), ()))
            forwards.most_carried = 1
            forwards.step_begins(step, number, counts=True)
            forwards.forward_begins()
            rank.net.stage += step >= 3 * number
            rows |= forwards.results()
        for rank in ranks:
            rank.attributes.forwards.step_ended(rows)
    assert [rank.net.stage for rank in ranks] == [5, 2]
    assert ranks[0].attributes.forwards.rows == {"0": {"0.stage": "5"}, "1": {"0.stage": "2"}}
    assert not any(rank.attributes.forwards.take_named() for rank in ranks)
