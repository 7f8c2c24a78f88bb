"""Weights, reductions outside a step, and code that runs in gradient hooks: they match plain torch or are refused."""

from __future__ import annotations

import re

import pytest
import torch
from support.small_loops import backward, both, net, sgd, wrap
from torch import nn

from torchft_plus import Optimizer
from torchft_plus.core.manager.training.outcome import ManagerError, UnsupportedLoopError
from torchft_plus.core.state.errors import UnsupportedStateError
from torchft_plus.scripting.watch import loop_checks


def rows(step, group):
    count = 2 + (3 * step + 4 * group) % 7
    return torch.randn(count, 4, generator=torch.Generator().manual_seed(2 * step + group))


def flat(model):
    return torch.cat([one.detach().flatten() for one in model.parameters()]).tolist()


def plainly(loss_of, steps=3, after_backward=lambda model: None, model=None):
    model = model or net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(steps):
        optimizer.zero_grad()
        loss_of(model, step).backward()
        after_backward(model)
        optimizer.step()
    return pytest.approx(flat(model), abs=1e-6)


def by_tokens(model, step):
    return model(torch.cat([rows(step, 0), rows(step, 1)])).mean()


def by_groups(model, step):
    return (model(rows(step, 0)).mean() + model(rows(step, 1)).mean()) / 2


@pytest.mark.parametrize("place", ["after start_quorum", "after the forward", "a step ahead"])
def test_a_weight_applies_to_the_step_that_has_no_gradient_yet(place, caplog):
    def run(manager, group):
        model = net()
        wrapped, optimizer = wrap(manager, model), sgd(manager, model)

        def weigh(here, step):
            if here == place:
                manager.set_weight(len(rows(step, group)))

        weigh("a step ahead", 0)
        for step in range(3):
            manager.start_quorum()
            weigh("after start_quorum", step)
            optimizer.zero_grad()
            loss = wrapped(rows(step, group)).mean()
            weigh("after the forward", step)
            loss.backward()
            weigh("a step ahead", step + 1)
            optimizer.step()
        return flat(model)

    assert both(run) == [plainly(by_tokens)] * 2
    assert caplog.text.count("counts from the next step on") == (2 if place == "a step ahead" else 0)


def test_gradients_with_the_same_values_in_other_places_have_other_fingerprints():
    def of_sample(sample):
        counts = torch.zeros(8, requires_grad=True)
        counts[sample].backward()
        return loop_checks.of_gradients([counts])

    assert of_sample(2) == of_sample(2) != of_sample(5)
    assert of_sample(5)[0] == 1


def test_a_reduction_before_the_first_step_is_refused_with_its_line(manager):
    wrap(manager, net())
    with pytest.raises(UnsupportedLoopError, match=r"test_loop_checks\.py:\d+: .*set_weight"):
        manager.allreduce(torch.tensor(7.0))


def reduce_after_the_backward(divides, clips):
    def run(manager, group):
        model = net()
        wrapped, optimizer = wrap(manager, model), sgd(manager, model)
        try:
            for step in range(3):
                optimizer.zero_grad()
                wrapped(rows(step, group)).mean().backward()
                manager.allreduce(count := torch.tensor(float(len(rows(step, group))))).wait()
                for parameter in model.parameters() if divides else ():
                    parameter.grad.div_(count)
                if clips:
                    nn.utils.clip_grad_value_(model.parameters(), 0.1)
                optimizer.step()
        except UnsupportedLoopError as error:
            return step, bool(re.search(r"test_loop_checks\.py:\d+: .*set_weight", str(error)))
        return flat(model)

    return both(run)


@pytest.mark.parametrize(("clips", "step"), [(False, 0), (True, 1)])
def test_dividing_gradients_by_a_reduction_after_the_backward_is_refused(clips, step):
    assert reduce_after_the_backward(divides=True, clips=clips) == [(step, True)] * 2


def test_a_reduction_after_the_backward_that_is_only_logged_does_not_stop_training(caplog):
    expected = plainly(by_groups, after_backward=lambda one: nn.utils.clip_grad_value_(one.parameters(), 0.1))
    assert reduce_after_the_backward(divides=False, clips=True) == [expected] * 2
    assert caplog.text.count("outside a step") == 2


def test_a_logged_reduction_does_not_read_the_gradients_in_every_step(manager, monkeypatch):
    model, reads = net(), []
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    monkeypatch.setattr(loop_checks, "of_gradients", lambda _: reads.append(manager.current_step()) or (0, 0))
    for step in range(8):
        optimizer.zero_grad()
        wrapped(rows(step, 0)).mean().backward()
        manager.allreduce(torch.ones(1)).wait()
        optimizer.step()
    assert max(reads) == loop_checks.WATCHED_REDUCTIONS


@pytest.mark.parametrize("when", ["before wrapping", "after wrapping", "wrapped optimizers"])
def test_an_update_in_a_gradient_hook_is_refused_before_the_first_commit(manager, when):
    model = net()

    def hook_all(hook):
        for parameter in model.parameters():
            parameter.register_post_accumulate_grad_hook(hook)

    def update(parameter):
        parameter.data.sub_(parameter.grad, alpha=0.1)
        parameter.grad = None

    if when == "before wrapping":
        hook_all(update)
    wrapped = wrap(manager, model)
    if when == "after wrapping":
        hook_all(update)
    if when == "wrapped optimizers":
        optimizers = {one: Optimizer(manager, torch.optim.SGD([one], 0.1)) for one in model.parameters()}
        hook_all(lambda parameter: optimizers[parameter].step())
    with pytest.raises(UnsupportedLoopError, match="in a gradient hook"):
        backward(wrapped)
    assert manager.current_step() == 0


@pytest.mark.parametrize(("first_step", "through_data"), [(0, True), (2, False)])
def test_gradients_that_change_at_the_end_of_the_backward_are_averaged_as_changed(first_step, through_data):
    def run(manager, group):
        model = net()
        wrapped, optimizer = wrap(manager, model, bucket_cap_mb=1e-5), sgd(manager, model)

        def triple():
            for parameter in model.parameters():
                (parameter.grad.data if through_data else parameter.grad).mul_(3)

        for step in range(4):
            optimizer.zero_grad()
            loss = wrapped(rows(step, group)).mean()
            if step >= first_step:
                loss.register_hook(lambda _: torch.autograd.Variable._execution_engine.queue_callback(triple))
            loss.backward()
            optimizer.step()
        return flat(model)

    expected = plainly(lambda model, step: by_groups(model, step) * (3 if step >= first_step else 1), steps=4)
    assert both(run) == [expected] * 2


@pytest.mark.slow
def test_weights_that_are_tied_after_wrapping_train():
    def build():
        first = net()[0]
        return nn.Sequential(first, nn.Tanh(), nn.Linear(8, 4, bias=False), nn.Linear(4, 8, bias=False))

    def tie(model):
        model[2].weight.data.fill_(0.1)
        model[3].weight = model[0].weight
        return model

    reference, models = tie(build()), [build(), build()]

    def run(manager, group):
        model = models[group]
        wrapped = wrap(manager, model)
        optimizer = sgd(manager, tie(model))
        for step in range(3):
            optimizer.zero_grad()
            wrapped(rows(step, group)).mean().backward()
            optimizer.step()
        return flat(model)

    assert both(run) == [plainly(by_groups, model=reference)] * 2


def test_set_rank_local_takes_modules_and_tensors_before_the_first_step(manager):
    with pytest.raises(TypeError, match="not a str"):
        manager.set_rank_local(["experts"])
    manager.start_quorum()
    with pytest.raises(ManagerError, match="after the first step"):
        manager.set_rank_local([])


def test_state_that_cannot_be_carried_is_refused_after_the_first_step():
    def run(manager, group):
        model = net()
        wrapped, optimizer = wrap(manager, model), sgd(manager, model)
        optimizer.register_step_post_hook(lambda inner, *_: inner.state[model[0].bias].update(rows=iter(())))
        with pytest.raises(UnsupportedStateError, match="optimizer/1/rows"):
            for _ in range(3):
                optimizer.zero_grad()
                backward(wrapped)
                optimizer.step()
        return manager.current_step()

    assert both(run) == [1, 1]
