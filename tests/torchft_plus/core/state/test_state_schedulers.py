"""Every scheduler of torch that holds a wrapped optimizer is found, registered once, and correct on a joiner."""

from __future__ import annotations

import gc
import json
from collections.abc import Callable

import pytest
import torch
from support.rank_processes import run_ranks
from torch import nn
from torch.optim import Optimizer, swa_utils
from torch.optim import lr_scheduler as lrs

from torchft_plus.scripting.watch.schedulers import register_schedulers, schedulers_of
from torchft_plus.state import StateError, StateRegistry

Make = Callable[[Optimizer], lrs.LRScheduler]


class _Warmup:
    """A callable object: torch saves its attributes."""

    def __init__(self) -> None:
        self.steps = 5

    def __call__(self, step: int) -> float:
        return min(1.0, (step + 1) / self.steps)


SCHEDULERS: dict[str, Make] = {
    "lambda": lambda o: lrs.LambdaLR(o, lambda n: 0.97**n),
    "lambda object": lambda o: lrs.LambdaLR(o, _Warmup()),
    "multiplicative": lambda o: lrs.MultiplicativeLR(o, lambda n: 0.97),
    "step": lambda o: lrs.StepLR(o, 3),
    "multistep": lambda o: lrs.MultiStepLR(o, [3, 7]),
    "constant": lambda o: lrs.ConstantLR(o, 0.5, 4),
    "linear": lambda o: lrs.LinearLR(o, 0.1, total_iters=8),
    "exponential": lambda o: lrs.ExponentialLR(o, 0.97),
    "polynomial": lambda o: lrs.PolynomialLR(o, 40),
    "cosine": lambda o: lrs.CosineAnnealingLR(o, 40),
    "warm restarts": lambda o: lrs.CosineAnnealingWarmRestarts(o, 5, T_mult=2),
    "one cycle": lambda o: lrs.OneCycleLR(o, 0.2, total_steps=100),
    "cyclic": lambda o: lrs.CyclicLR(o, 0.01, 0.2, step_size_up=4),
    "plateau": lambda o: lrs.ReduceLROnPlateau(o, patience=1),
    "sequential": lambda o: lrs.SequentialLR(
        o, [lrs.LinearLR(o, total_iters=4), lrs.CosineAnnealingLR(o, 60)], [4]
    ),
    "chained": lambda o: lrs.ChainedScheduler([lrs.ConstantLR(o, 0.5, 4), lrs.ExponentialLR(o, 0.97)]),
    "swa": lambda o: swa_utils.SWALR(o, swa_lr=0.01, anneal_epochs=6),
}


def make(kind: str) -> tuple[Optimizer, lrs.LRScheduler]:
    parameters = list(nn.Linear(2, 2).parameters())
    groups = [{"params": parameters[:1], "lr": 0.1}, {"params": parameters[1:], "lr": 0.05}]
    optimizer = torch.optim.SGD(groups, lr=0.1, momentum=0.9)
    return optimizer, SCHEDULERS[kind](optimizer)


def advance(scheduler: lrs.LRScheduler, step: int) -> None:
    if isinstance(scheduler, lrs.ReduceLROnPlateau):
        scheduler.step(1.0 + step % 3)
    else:
        scheduler.step()


def options(optimizer: Optimizer) -> list[dict[str, object]]:
    return [
        {key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups
    ]


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.*", "ignore:.*epoch.*")
@pytest.mark.parametrize("kind", list(SCHEDULERS))
def test_a_joiner_continues_the_schedule_like_plain_torch(kind: str) -> None:
    if kind == "swa" and torch.__version__ < "2.10":
        pytest.skip("refused unless the script registers it: see test_torch_versions.py")
    donor, schedule = make(kind)
    joiner, joining = make(kind)
    registries = []
    for optimizer in (donor, joiner):
        registry = StateRegistry()
        registry.register_optimizer("optimizer", optimizer)
        register_schedulers(registry, [optimizer])
        registries.append(registry)
    for step in range(9):
        advance(schedule, step)
    values = json.loads(json.dumps(registries[0].snapshot().values))
    assert list(values) == ["optimizer", "scheduler_0"]
    registries[1].apply_values(values)
    for step in range(9, 25):
        assert options(joiner) == options(donor), step
        advance(schedule, step)
        advance(joining, step)
    assert options(joiner) == options(donor)
    assert registries[0].snapshot().values == registries[1].snapshot().values


def test_schedulers_of_other_optimizers_are_not_registered() -> None:
    optimizer, schedule = make("sequential")
    stranger, other = make("cosine")
    assert schedulers_of([optimizer]) == [schedule], "the parts of a sequence are part of its state"
    assert schedulers_of([stranger, optimizer]) == [other, schedule]


def _search_a_frozen_heap(_rank: object) -> tuple[bool, bool]:
    optimizer, schedule = make("cosine")
    gc.collect()
    gc.freeze()
    return schedulers_of([optimizer]) == [schedule], gc.get_freeze_count() > 0


def test_a_scheduler_hidden_by_gc_freeze_is_found() -> None:
    """In a child process, because every later Manager in this one would have to search the whole heap."""
    assert run_ranks(_search_a_frozen_heap, 1) == [(True, True)]


class Holder:
    def __init__(self, scheduler: lrs.LRScheduler) -> None:
        self.parts = [scheduler]

    def get(self) -> object:
        return self.parts[0].state_dict()

    def set(self, value: object) -> None:
        self.parts[0].load_state_dict(value)  # type: ignore[arg-type]


@pytest.mark.parametrize("by", ["methods", "functions", "an object", "callables of torchft"])
def test_a_scheduler_is_registered_unless_its_own_methods_are(by: str) -> None:
    optimizer, schedule = make("cosine")
    registry = StateRegistry()
    if by == "methods":
        registry.register_values("mine", schedule.state_dict, schedule.load_state_dict)
    elif by == "functions":
        registry.register_values("mine", lambda: {"n": schedule.last_epoch}, lambda _: None)
    elif by == "an object":
        holder = Holder(schedule)
        registry.register_values("mine", holder.get, holder.set)
    else:
        registry.register_state_dict("mine", lambda: {"s": schedule.state_dict()}, lambda _: None)
    register_schedulers(registry, [optimizer])
    assert ("scheduler_0" in registry.snapshot().values) == (by != "methods")


def test_a_scheduler_with_non_plain_state_is_refused_and_can_be_registered_manually() -> None:
    class Odd(lrs.LambdaLR):
        def state_dict(self) -> dict[str, object]:
            return {"function": print}

    optimizer, _ = make("cosine")
    odd = Odd(optimizer, lambda _: 1.0)
    registry = StateRegistry()
    registry.register_values("only refers to it", lambda: type(odd).__name__, lambda _: None)
    with pytest.raises(StateError, match=r"'function' of the scheduler Odd.*register_values"):
        register_schedulers(registry, [optimizer])
    registry = StateRegistry()
    registry.register_values("mine", lambda: {"n": odd.last_epoch}, lambda _: None)
    register_schedulers(registry, [optimizer])
    assert odd.last_epoch == 0


def test_schedulers_are_found_in_the_same_order_in_every_process() -> None:
    """The garbage collector's order of objects differs between processes."""
    orders = []
    for collect in (False, True):
        optimizer, _ = make("cosine")
        second, _ = make("linear")
        made = [lrs.LambdaLR(optimizer, lambda n: 0.5**n), lrs.LambdaLR(optimizer, lambda n: 0.9**n)]
        if collect:
            gc.collect()
        made += [lrs.StepLR(second, 3), lrs.StepLR(second, 2), lrs.ExponentialLR(optimizer, 0.5)]
        found = schedulers_of([optimizer, second])
        orders.append([(type(one).__name__, vars(one).get("step_size"), _factor(one)) for one in found])
        assert {id(one) for one in made} <= {id(one) for one in found}
        del made, found
    assert orders[0] == orders[1] and len(orders[0]) == 6


def _factor(scheduler: lrs.LRScheduler) -> float | None:
    return scheduler.lr_lambdas[0](1) if isinstance(scheduler, lrs.LambdaLR) else None
