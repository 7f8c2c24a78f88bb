"""Training loops around a Manager: what is refused, and with which message."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch
from support.small_loops import backward, both, net, sgd, wrap
from torch import nn

from torchft_plus import Manager, Optimizer
from torchft_plus.core.manager.training.outcome import ManagerError

# --- the end of a step -------------------------------------------------------------------------------------------------


def test_a_gradient_after_the_end_of_the_step_is_refused_even_within_no_sync(manager: Manager) -> None:
    model = net()
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    for late in (wrapped, model):
        optimizer.zero_grad()
        backward(wrapped)
        with pytest.raises(ManagerError, match=r"second backward.*no_sync"), wrapped.no_sync():
            backward(late)
        optimizer.step()


def test_clipping_unaveraged_gradients_is_refused_and_names_the_parameter(manager: Manager) -> None:
    model = net()
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    for clip in (False, True):
        optimizer.zero_grad()
        with wrapped.no_sync():
            backward(wrapped)
        if not clip:
            optimizer.step()
            assert optimizer.committed is True
            continue
        nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
        with pytest.raises(RuntimeError, match=r"gradient of 2\.\w+ was changed.*outside no_sync"):
            optimizer.step()


def assigned(
    manager: Manager, change: Callable[[list[torch.Tensor]], object], value: float = 1.0
) -> list[torch.Tensor]:
    """Run a step with gradients from ``autograd.grad``, and return those that the optimizer received."""
    model = net()
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    optimizer.zero_grad()
    parameters = list(model.parameters())
    gradients = list(torch.autograd.grad(wrapped(torch.full((2, 4), value)).square().mean(), parameters))
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient
    change(gradients)
    optimizer.step()
    return [parameter.grad for parameter in parameters if parameter.grad is not None]


@pytest.mark.parametrize(
    "change",
    [
        lambda gradients: [gradient.clamp_(-1e-3, 1e-3) for gradient in gradients],
        lambda gradients: torch._foreach_mul_(gradients, 0.5),
        lambda gradients: gradients[-1].mul_(0.5),
    ],
    ids=["clamped", "clipped", "one of them"],
)
def test_clipping_manually_assigned_gradients_is_refused(
    manager: Manager, change: Callable[[list[torch.Tensor]], object]
) -> None:
    """Each group would clip its own gradients before they are averaged."""
    with pytest.raises(
        RuntimeError, match=r"gradient of 2\.bias was assigned|gradient of 0\.\w+ was assigned"
    ):
        assigned(manager, change)


def test_manually_assigned_gradients_are_averaged_in_the_optimizer_step() -> None:
    def own(value: float) -> list[torch.Tensor]:
        model = net()
        return list(
            torch.autograd.grad(model(torch.full((2, 4), value)).square().mean(), list(model.parameters()))
        )

    expected = [(one + two) / 2 for one, two in zip(own(1.0), own(2.0), strict=True)]
    for found in both(lambda manager, rank: assigned(manager, lambda gradients: None, 1.0 + rank)):
        torch.testing.assert_close(found, expected)


def test_a_backward_past_the_outputs_of_a_waiting_forward_does_not_end_the_step(manager: Manager) -> None:
    """A script that clips at this point gets an error. One that does not gets averaged gradients at the step."""
    model = net()
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    optimizer.zero_grad()
    waits = wrapped(torch.ones(2, 4))
    model(torch.ones(2, 4)).sum().backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
    with pytest.raises(RuntimeError, match=r"still has no backward.*no_grad"):
        optimizer.step()
    del waits


def test_compiled_autograd_is_refused(manager: Manager) -> None:
    from torch._dynamo import compiled_autograd

    model = net()
    wrapped = wrap(manager, model)
    refused = "compiled autograd is not supported"
    with compiled_autograd._enable(lambda graph: graph), pytest.raises(RuntimeError, match=refused):
        wrapped(torch.ones(2, 4))
    output = wrapped(torch.ones(2, 4)).sum()
    with compiled_autograd._enable(lambda graph: graph), pytest.raises(RuntimeError, match=refused):
        output.backward()


# --- the beginning of a step --------------------------------------------------------------------------------------------


def test_a_step_begins_with_whatever_comes_first(manager: Manager) -> None:
    model = net()
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    assert optimizer.committed is None and manager.committed is None
    backward(wrapped)  # a forward
    assert optimizer.committed is True
    optimizer.step()
    optimizer.zero_grad()
    backward(model)  # a gradient: the wrapper's forward was not called
    assert manager.current_step() == 2
    optimizer.step()
    optimizer.zero_grad()
    with torch.no_grad():
        wrapped(torch.ones(2, 4))
    optimizer.step()  # Only zero_grad came before, so this group computes nothing in the step.
    assert manager.current_step() == 3
    manager.start_quorum()
    backward(wrapped)
    assert manager.should_commit()
    optimizer.step()  # follows the vote that the script has asked for
    assert manager.current_step() == 4


def test_a_forward_that_bypasses_the_wrapper_may_not_change_buffers(manager: Manager) -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    backward(wrapped)
    optimizer.step()
    with pytest.raises(ManagerError, match="call the DistributedDataParallel itself"):
        backward(model)


def test_a_step_requested_by_zero_grad_may_begin_with_a_manual_reduction(manager: Manager) -> None:
    model = net()
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    for _ in range(2):
        optimizer.zero_grad()
        counted = torch.ones(2)
        manager.allreduce(counted)
        assert not manager._runtime.recorded.is_empty()
        backward(wrapped)
        optimizer.step()
    assert manager.current_step() == 2


def test_a_step_is_applied_once(manager: Manager) -> None:
    model = net()
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    assert optimizer.step() is None  # Before the first step this does nothing, as in torch.
    backward(wrapped)
    assert optimizer.step() is None
    with pytest.raises(ManagerError, match="second time for the gradients of one step"):
        optimizer.step()
    model.zero_grad()
    optimizer.step()


def test_gradients_of_a_step_that_has_ended_may_be_thrown_away(manager: Manager) -> None:
    model = net()
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    for drop in (optimizer.zero_grad, model.zero_grad, lambda: model.zero_grad(False), wrapped.zero_grad):
        before = [parameter.clone() for parameter in model.parameters()]
        backward(wrapped)
        drop()
        backward(wrapped)
        optimizer.step()
        optimizer.zero_grad()
        lr = [torch.equal(a, b) for a, b in zip(before, model.parameters(), strict=True)]
        assert not all(lr)
    assert manager.current_step() == 8


def test_a_refused_step_is_reported_and_changes_nothing(manager: Manager) -> None:
    model = net()
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    optimizer.zero_grad()
    manager.report_error(RuntimeError("a bad batch"))
    before = manager.state.digest()
    backward(wrapped)
    assert optimizer.committed is False
    optimizer.step()
    assert optimizer.committed is False and manager.state.digest() == before


# --- what an optimizer steps has been reduced ------------------------------------------------------------------------------


def test_a_module_that_was_replaced_after_wrapping_is_named_on_every_group() -> None:
    common = nn.Linear(8, 1)  # Made in a thread, it would draw from the other group's seed.

    def run(manager: Manager, rank: int) -> None:
        model = net()
        wrapped = wrap(manager, model)
        model[2] = copy.deepcopy(common)
        optimizer = sgd(manager, model)
        backward(wrapped)
        optimizer.step()

    for sentence in both(run):
        assert "'2.weight' was put into the wrapped model after" in sentence, sentence


def test_an_unreduced_parameter_is_named_on_every_group_before_the_step_is_applied() -> None:
    common = nn.Linear(1, 2)  # With weights of its own, a group would be changed by the state it fetches.

    def run(manager: Manager, rank: int) -> list[Any]:
        model, extra = net(), copy.deepcopy(common)
        wrapped = wrap(manager, model)
        manager.state.register_module("extra", extra)
        optimizer = Optimizer(manager, torch.optim.SGD([*model.parameters(), *extra.parameters()], 0.1))
        backward(wrapped)
        optimizer.step()  # It has no gradient yet.
        optimizer.zero_grad()
        before = [parameter.detach().clone() for parameter in model.parameters()]
        extra(wrapped(torch.ones(2, 4))).sum().backward()
        with pytest.raises(ManagerError) as caught:
            optimizer.step()
        same = [torch.equal(a, b) for a, b in zip(before, model.parameters(), strict=True)]
        return [str(caught.value), all(same)]

    for sentence, untouched in both(run):
        assert "parameter 4 (2, 1) of group 0 of SGD is stepped" in sentence, sentence
        assert untouched


def test_a_parameter_outside_the_wrapped_model_may_be_reduced_manually() -> None:
    common = nn.Linear(1, 2)  # Made in a thread, it would draw from the other group's seed.

    def run(manager: Manager, rank: int) -> list[float]:
        model, extra = net(), copy.deepcopy(common)
        for parameter in extra.parameters():
            nn.init.ones_(parameter)
        wrapped = wrap(manager, model)
        optimizer = Optimizer(manager, torch.optim.SGD([*model.parameters(), *extra.parameters()], 0.1))
        for _ in range(2):
            optimizer.zero_grad()
            with wrapped.no_sync():
                extra(wrapped(torch.full((2, 4), rank + 1.0))).sum().backward()
            for parameter in extra.parameters():
                assert parameter.grad is not None
                manager.allreduce(parameter.grad)
            optimizer.step()
        return [float(p.detach().sum()) for p in (*model.parameters(), *extra.parameters())]

    torch.manual_seed(0)
    first, second = both(run)
    assert first == second


@pytest.mark.parametrize("how", ["gradients", "flat", "nothing", "loss"])
def test_without_a_wrapper_the_script_reduces_by_itself(how: str) -> None:
    def run(manager: Manager, rank: int) -> list[float]:
        model = net()
        manager.state.register_module("model", model)
        optimizer = sgd(manager, model)
        for _ in range(2):
            optimizer.zero_grad()
            backward(model, rank + 1.0)
            gradients = [p.grad for p in model.parameters() if p.grad is not None]
            if how == "gradients":
                for work in [manager.allreduce(gradient) for gradient in gradients]:
                    work.wait()
            elif how == "flat":
                flat = torch.cat([gradient.flatten() for gradient in gradients])
                manager.allreduce(flat).wait()
                for gradient, part in zip(gradients, flat.split([g.numel() for g in gradients]), strict=True):
                    gradient.copy_(part.view_as(gradient))
            elif how == "loss":
                manager.allreduce(torch.ones(())).wait()
            optimizer.step()
        return [p.sum().item() for p in model.parameters()]

    first, second = both(run)
    if how in ("gradients", "flat"):
        assert first == second and not isinstance(first, str)
    else:
        assert "nothing was averaged in this step" in first and "nothing was averaged" in second


def test_parameters_added_in_mid_run_must_be_registered(manager: Manager) -> None:
    model, later = net(), nn.Linear(4, 1)
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    backward(wrapped)
    optimizer.step()
    optimizer.add_param_group({"params": list(later.parameters()), "lr": 0.5})
    backward(wrapped)
    with pytest.raises(ManagerError, match=r"shape \(1, 4\) was added.*register_module"):
        optimizer.step()


# --- threads --------------------------------------------------------------------------------------------------------------------


def test_an_error_at_the_end_of_a_backward_is_raised_in_that_backwards_thread(manager: Manager) -> None:
    model = net()
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    optimizer.zero_grad()
    backward(wrapped)
    caught: list[BaseException] = []

    def late() -> None:
        try:
            backward(wrapped)
        except ManagerError as error:
            caught.append(error)

    thread = threading.Thread(target=late)
    thread.start()
    thread.join(30)
    assert "no_sync" in str(caught[0])
