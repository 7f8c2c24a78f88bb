"""How a wrapped optimizer and a wrapped model behave for their callers."""

from __future__ import annotations

import copy
import pickle
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from support.small_loops import backward, both, net, sgd, wrap
from torch import nn
from torch.optim import lr_scheduler
from torch.optim.swa_utils import AveragedModel

from torchft_plus import Manager, Optimizer

# --- the optimizer wrapper ----------------------------------------------------------------------------------------------------


def test_hooks_registered_on_the_wrapper_run_on_the_optimizer(manager: Manager) -> None:
    model = net()
    inner = torch.optim.SGD(model.parameters(), 0.1)
    wrapped, optimizer = wrap(manager, model), Optimizer(manager, inner)
    told: list[str] = []
    handles = [
        optimizer.register_step_pre_hook(lambda *a: told.append(f"pre {a[0] is inner}")),
        optimizer.register_step_post_hook(lambda *a: told.append(f"post {a[0] is inner}")),
        optimizer.register_state_dict_pre_hook(lambda *a: told.append("saves")),
        optimizer.register_state_dict_post_hook(lambda *a: told.append("saved")),
        optimizer.register_load_state_dict_pre_hook(lambda *a: told.append("loads")),
        optimizer.register_load_state_dict_post_hook(lambda *a: told.append("loaded")),
    ]
    backward(wrapped)
    told.clear()  # The registry has called state_dict, because its hooks may add state.
    optimizer.step()
    optimizer.load_state_dict(optimizer.state_dict())
    expected = ["pre True", "post True", "saves", "saved", "loads", "loaded"]
    assert told == expected
    for handle in handles:
        handle.remove()
    backward(wrapped)
    optimizer.step()
    optimizer.load_state_dict(optimizer.state_dict())
    assert told == expected


def test_hooks_registered_on_a_container_run_on_all_its_optimizers(manager: Manager) -> None:
    model = net()
    parts = [torch.optim.SGD(part.parameters(), 0.1) for part in (model[0], model[2])]

    class Container(torch.optim.Optimizer):
        def __init__(self) -> None:
            self.optimizers = parts
            super().__init__([{"params": list(model.parameters())}], {})

        def step(self, closure: Any = None) -> None:
            for part in parts:
                part.step()

        def zero_grad(self, set_to_none: bool = True) -> None:
            for part in parts:
                part.zero_grad(set_to_none)

    wrapped, optimizer = wrap(manager, model), Optimizer(manager, Container())
    told: list[Any] = []
    with optimizer.register_step_post_hook(lambda part, *_: told.append(part)):
        backward(wrapped)
        optimizer.step()
    backward(wrapped)
    optimizer.step()
    assert told == parts


SCHEDULERS: dict[str, Callable[[Any], Any]] = {
    "StepLR": lambda o: lr_scheduler.StepLR(o, 2),
    "MultiStepLR": lambda o: lr_scheduler.MultiStepLR(o, [1, 2]),
    "ConstantLR": lr_scheduler.ConstantLR,
    "LinearLR": lr_scheduler.LinearLR,
    "ExponentialLR": lambda o: lr_scheduler.ExponentialLR(o, 0.5),
    "PolynomialLR": lr_scheduler.PolynomialLR,
    "CosineAnnealingLR": lambda o: lr_scheduler.CosineAnnealingLR(o, 4),
    "CosineAnnealingWarmRestarts": lambda o: lr_scheduler.CosineAnnealingWarmRestarts(o, 2),
    "CyclicLR": lambda o: lr_scheduler.CyclicLR(o, 0.01, 0.1, 2),
    "OneCycleLR": lambda o: lr_scheduler.OneCycleLR(o, 0.1, total_steps=9),
    "LambdaLR": lambda o: lr_scheduler.LambdaLR(o, lambda n: 0.5**n),
    "MultiplicativeLR": lambda o: lr_scheduler.MultiplicativeLR(o, lambda n: 0.5),
    "SequentialLR": lambda o: lr_scheduler.SequentialLR(
        o, [lr_scheduler.LinearLR(o), lr_scheduler.ExponentialLR(o, 0.5)], [2]
    ),
    "ChainedScheduler": lambda o: lr_scheduler.ChainedScheduler(
        [lr_scheduler.LinearLR(o), lr_scheduler.ExponentialLR(o, 0.5)], optimizer=o
    ),
    "ReduceLROnPlateau": lambda o: lr_scheduler.ReduceLROnPlateau(o, patience=0),
}


def test_every_scheduler_works_on_the_wrapper_as_on_the_optimizer(manager: Manager, recwarn: Any) -> None:
    model = net()
    wrapped = wrap(manager, model)
    optimizers = {
        name: Optimizer(manager, torch.optim.SGD(net().parameters(), 0.1, 0.9)) for name in SCHEDULERS
    }
    trained = sgd(manager, model)
    plain = {name: torch.optim.SGD(net().parameters(), 0.1, 0.9) for name in SCHEDULERS}
    made = [(SCHEDULERS[name](optimizers[name]), SCHEDULERS[name](plain[name])) for name in SCHEDULERS]
    for step in range(5):
        backward(wrapped)
        trained.step()
        trained.zero_grad()
        for name in SCHEDULERS:
            optimizers[name].step()
            plain[name].step()
        for pair in made:
            for scheduler in pair:
                arguments = (float(step),) if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau) else ()
                scheduler.step(*arguments)
    for name in SCHEDULERS:
        ours, theirs = optimizers[name].param_groups[0], plain[name].param_groups[0]
        assert ours["lr"] == theirs["lr"] and ours["momentum"] == theirs["momentum"], name
    assert not [str(one.message) for one in recwarn if "before" in str(one.message)]


def test_the_wrapper_behaves_like_an_optimizer(manager: Manager) -> None:
    model = net()
    inner = torch.optim.AdamW(model.parameters(), 0.1, fused=True)
    optimizer = Optimizer(manager, inner)
    assert isinstance(optimizer, torch.optim.Optimizer)
    assert "AdamW" in repr(optimizer) and "lr: 0.1" in repr(optimizer)
    assert optimizer.defaults is inner.defaults and optimizer.state is inner.state
    assert not optimizer._step_supports_amp_scaling, "a scaler would leave its scale at the wrapper"
    groups = list(inner.param_groups)
    optimizer.param_groups = groups
    assert inner.param_groups is groups
    inner.marker = "of the inner optimizer"  # type: ignore[attr-defined]
    assert optimizer.marker == "of the inner optimizer"
    assert not hasattr(optimizer, "nobody has this")
    for copy_it in (copy.deepcopy, copy.copy, pickle.dumps):
        with pytest.raises(TypeError, match=r"holds a Manager.*inner optimizer"):
            copy_it(optimizer)
    with pytest.raises(ValueError, match="LBFGS"):
        Optimizer(manager, torch.optim.LBFGS(net().parameters()))


def test_names_of_several_optimizers_are_made_unique(manager: Manager) -> None:
    model = net()
    wrapped = wrap(manager, model)
    container = SimpleNamespace(optimizers=[torch.optim.SGD(net().parameters(), 0.1)])
    optimizers = [sgd(manager, model), Optimizer(manager, container), sgd(manager, net())]  # type: ignore[arg-type]
    backward(wrapped)
    optimizers[0].step()
    names = {entry for entry in manager.state.snapshot().trees}
    assert {"optimizer", "optimizer_0", "optimizer_1"} <= names


# --- the wrapper of the model -------------------------------------------------------------------------------------------------


def test_a_copy_of_the_wrapped_model_takes_part_in_no_step_and_is_not_trained(manager: Manager) -> None:
    model = net()
    wrapped, optimizer = wrap(manager, model), sgd(manager, model)
    average = AveragedModel(wrapped, avg_fn=lambda average, now, count: 0.5 * average + 0.5 * now)
    shadow = copy.deepcopy(wrapped)
    assert list(shadow.state_dict()) == list(wrapped.state_dict())
    before = model[0].weight.detach().clone()
    backward(wrapped)
    optimizer.step()
    average.update_parameters(wrapped)
    average.update_parameters(wrapped)
    expected = model[0].weight.detach()
    assert torch.allclose(average.module.module[0].weight, expected) and not torch.equal(before, expected)
    assert torch.equal(shadow.module[0].weight, before)
    with pytest.raises(RuntimeError, match=r"copy of a wrapped model is trained.*replicated\.module"):
        backward(shadow)
    backward(copy.deepcopy(model))  # a plain copy is a model of its own
    with pytest.raises(TypeError, match=r"cannot be pickled: save \.module"):
        pickle.dumps(wrapped)


def test_torchs_ddp_attributes_work_and_unsupported_methods_name_an_alternative(manager: Manager) -> None:
    wrapped = wrap(manager, net())
    assert wrapped.require_backward_grad_sync is True
    with wrapped.no_sync():
        assert wrapped.require_backward_grad_sync is False
    assert (wrapped.device_ids, wrapped.output_device, wrapped.static_graph) == (None, None, False)
    with pytest.raises(RuntimeError, match=r"join\(\).*manager.shutdown\(\)"):
        wrapped.join()
    with pytest.raises(RuntimeError, match=r"register_comm_hook\(\).*codec="):
        wrapped.register_comm_hook(None, None)


# --- buffers --------------------------------------------------------------------------------------------------------------------


class Counting(nn.Module):
    """Keeps a running mean of its inputs, in the way that ``how`` names."""

    def __init__(self, how: str) -> None:
        super().__init__()
        self.inner = nn.Linear(4, 1)
        self.how = how
        self.register_buffer("mean", torch.zeros(4))
        self.register_buffer("nothing", None)
        self.twin = nn.Module()
        self.twin.register_buffer("mean", self.mean)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        assert isinstance(self.mean, torch.Tensor)
        now = x.detach().mean(0)
        if self.how == "rebinds":
            self.mean = 0.5 * self.mean + now
        elif self.how == "in place":
            self.mean.mul_(0.5).add_(now)
        elif self.how == "twin":
            self.twin.mean = 0.5 * self.twin.mean + now  # type: ignore[operator]
        elif self.how == "grows":
            self.mean = torch.cat([self.mean, now])
        elif self.how == "fills":
            self.nothing = now
        elif self.how == "registers":
            self.register_buffer("late", now)
        elif self.how == "transient":
            self.register_buffer("late", now, persistent=False)
        return self.inner(x - self.mean[:4])


def counted(how: str) -> list[Any]:
    begun = threading.Barrier(2, timeout=60)

    def run(manager: Manager, rank: int) -> list[float]:
        model = Counting(how)
        for parameter in model.parameters():
            nn.init.ones_(parameter)  # Equal on both groups, so neither has to fetch.
        wrapped, optimizer = wrap(manager, model), sgd(manager, model)
        for step in range(3):
            optimizer.zero_grad()
            if step == 0:
                begun.wait()  # A group that is refused and leaves must not end the other's first quorum.
            backward(wrapped, float(rank + step))
            optimizer.step()
        return [float(model.mean[0]), float(model.twin.mean[0])]  # type: ignore[index]

    return both(run)


@pytest.mark.parametrize("how", ["rebinds", "in place", "twin"])
def test_buffers_are_averaged_whatever_is_bound_to_their_name(how: str) -> None:
    mean = 0.0
    for step in range(3):
        mean = 0.5 * mean + step + 0.5  # of the ranks' own values
    expected = {"rebinds": [mean, 0.0], "in place": [mean, mean], "twin": [0.0, mean]}[how]
    assert counted(how) == [pytest.approx(expected)] * 2


@pytest.mark.parametrize(
    ("how", "sentence"),
    [
        (
            "grows",
            r"buffer mean was torch.float32 (4,) on cpu when the model was wrapped, and is torch.float32 (8,)",
        ),
        ("fills", "buffer nothing was added after the model was wrapped"),
        ("registers", "buffer late was added after the model was wrapped"),
    ],
)
def test_a_buffer_that_no_layout_holds_is_named(how: str, sentence: str) -> None:
    for said in counted(how):
        assert sentence in said and 'buffers="local"' in said


def test_non_persistent_buffers_may_be_added_later() -> None:
    assert counted("transient") == [[0.0, 0.0]] * 2
