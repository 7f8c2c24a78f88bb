"""Tensors that change outside a wrapped optimizer's step are always detected, and SAM is unaffected."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn, update_bn

from torchft_plus.state import StateRegistry


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    """Use one thread, because the tensors are tiny and the machine may be busy."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@dataclass
class Loop:
    """A training loop around a watched registry. Each of a script's habits is a function called at one point in it."""

    net: nn.Sequential
    other: nn.Module
    optimizer: torch.optim.Optimizer
    registry: StateRegistry

    def run(self, steps: int, **habits: Callable[[Loop, int], object]) -> dict[str, str]:
        """Run ``steps`` steps and return the detected changes. The habits are ``within``, ``before`` and ``after``."""
        movement = self.registry.movement
        movement.boundary(applied=False)
        movement.begin(catching_up=False, replayed=False)
        for step in range(steps):
            self.optimizer.zero_grad()
            self._call(habits.get("within"), step)
            self.net(torch.randn(8, 4)).square().mean().backward()
            self._call(habits.get("before"), step)
            movement.before_step()
            self.optimizer.step()
            movement.after_step()
            self._call(habits.get("after"), step)
            movement.boundary(applied=True)
            movement.begin(catching_up=False, replayed=False)
        return movement.outside

    def _call(self, habit: Callable[[Loop, int], object] | None, step: int) -> None:
        if habit is not None:
            habit(self, step)


def make(other: nn.Module | None = None, *, advanced: bool = False) -> Loop:
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 1))
    other = other or AveragedModel(net, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.1)
    registry = StateRegistry()
    registry.register_module("model", net)
    registry.register_module("other", other, advanced_by_optimizer=advanced)
    registry.register_optimizer("optimizer", optimizer)
    registry.watchlist.kept = lambda: list(net.buffers())  # as if a wrapper reduced them
    return Loop(net, other, optimizer, registry)


def _average(loop: Loop, step: int) -> None:
    assert isinstance(loop.other, AveragedModel)
    loop.other.update_parameters(loop.net)


def _average_data(loop: Loop, step: int) -> None:
    assert isinstance(loop.other, AveragedModel)
    for average, parameter in zip(loop.other.module.parameters(), loop.net.parameters(), strict=True):
        average.data.mul_(0.9).add_(parameter.data, alpha=0.1)


@torch.no_grad()
def _clip(loop: Loop, step: int) -> None:
    for parameter in loop.net.parameters():
        parameter.clamp_(-0.01, 0.01)


def _clip_data(loop: Loop, step: int) -> None:
    for parameter in loop.net.parameters():
        parameter.data.clamp_(-0.01, 0.01)


def _rebind_data(loop: Loop, step: int) -> None:
    for parameter in loop.net.parameters():
        parameter.data = parameter.data.clamp(-0.01, 0.01)


def _copy_target(loop: Loop, step: int) -> None:
    if step == 37:
        assert isinstance(loop.other, AveragedModel)
        loop.other.module.load_state_dict(loop.net.state_dict())


def _reset_moments(loop: Loop, step: int) -> None:
    if step == 37:
        loop.optimizer.state.clear()


def _another_optimizer(loop: Loop, step: int) -> None:
    torch.optim.SGD(loop.net[0].parameters(), lr=0.1).step()


def _another_parameter(loop: Loop, step: int) -> None:
    if step == 5:
        loop.net[0].weight = nn.Parameter(torch.zeros(8, 4))


@torch.no_grad()
def _prune(loop: Loop, step: int) -> None:
    if step == 5:
        prune.l1_unstructured(loop.other[0], "weight", 0.5)  # type: ignore[index]


def _population_statistics(loop: Loop, step: int) -> None:
    if step == 5:
        update_bn([torch.randn(8, 4)], loop.net)


HABITS: dict[str, tuple[str, Callable[[Loop, int], None], str]] = {
    "average after the step": ("after", _average, "other"),
    "average before the step": ("before", _average, "other"),
    "average by data": ("after", _average_data, "other"),
    "clipping after the step": ("after", _clip, "model"),
    "clipping by data": ("after", _clip_data, "model"),
    "projection that hangs other memory on": ("after", _rebind_data, "model"),
    "clipping before the step": ("before", _clip, "model"),
    "clipping before the step by data": ("before", _clip_data, "model"),
    "a target network now and then": ("after", _copy_target, "other"),
    "moments reset by hand": ("after", _reset_moments, "optimizer"),
    "another optimizer on the same weights": ("after", _another_optimizer, "model"),
    "another parameter": ("after", _another_parameter, "model"),
    "statistics of the population": ("after", _population_statistics, "model"),
}


@pytest.mark.parametrize("habit", list(HABITS))
def test_changes_that_a_replay_would_miss_are_detected_and_named(habit: str) -> None:
    place, act, expected = HABITS[habit]
    loop = make()
    found = loop.run(40, **{place: act})
    assert {name.partition("/")[0] for name in found} == {expected}, found
    obstacles = loop.registry.obstacles_to_catch_up()
    assert len(obstacles) == 1 and "register_step_post_hook" in obstacles[0]
    assert f"{expected}/" in obstacles[0]


def test_pruning_of_a_module_without_an_optimizer_is_detected() -> None:
    loop = make(nn.Sequential(nn.Linear(4, 8)))
    prune.identity(loop.other[0], "weight")  # type: ignore[index]
    registry = StateRegistry()
    registry.register_module("model", loop.net)
    registry.register_module("other", loop.other)
    registry.register_optimizer("optimizer", loop.optimizer)
    registry.watchlist.kept = lambda: list(loop.net.buffers())
    loop.registry = registry
    assert list(loop.run(10, after=_prune)) == ["other/0.weight_mask"]


@torch.no_grad()
def _perturb(loop: Loop, step: int) -> None:
    loop.saved = [parameter.clone() for parameter in loop.net.parameters()]  # type: ignore[attr-defined]
    for parameter in loop.net.parameters():
        parameter.add_(0.05)


@torch.no_grad()
def _restore(loop: Loop, step: int) -> None:
    for parameter, saved in zip(loop.net.parameters(), loop.saved, strict=True):  # type: ignore[attr-defined]
        parameter.copy_(saved)


def _restore_data(loop: Loop, step: int) -> None:
    for parameter, saved in zip(loop.net.parameters(), loop.saved, strict=True):  # type: ignore[attr-defined]
        parameter.data = saved


@torch.no_grad()
def _restore_by_arithmetic(loop: Loop, step: int) -> None:
    for parameter in loop.net.parameters():
        parameter.sub_(0.05)


@pytest.mark.parametrize("restore", [_restore, _restore_data])
def test_weights_restored_before_the_step_do_not_prevent_a_replay(
    restore: Callable[[Loop, int], None],
) -> None:
    loop = make()
    assert loop.run(40, within=_perturb, before=restore) == {}
    assert loop.registry.obstacles_to_catch_up() == ()
    assert "model/0.weight" in loop.registry.movement.within_step, "a donor must copy it at the boundary"


def test_weights_restored_only_approximately_prevent_a_replay() -> None:
    loop = make()
    found = loop.run(40, within=_perturb, before=_restore_by_arithmetic)
    assert "before the optimizer's step" in set(found.values())


def test_sam_that_starts_late_does_not_prevent_a_replay() -> None:
    loop = make()
    found = loop.run(
        60,
        within=lambda one, step: _perturb(one, step) if step >= 37 else None,
        before=lambda one, step: _restore(one, step) if step >= 37 else None,
    )
    assert found == {}


def test_changes_made_by_optimizer_hooks_do_not_prevent_a_replay() -> None:
    loop = make(advanced=True)
    loop.optimizer.register_step_post_hook(lambda *_: _average(loop, 0))
    loop.optimizer.register_step_post_hook(lambda *_: _clip(loop, 0))
    assert loop.run(40) == {}
    assert loop.registry.obstacles_to_catch_up() == ()


def test_a_module_declared_as_advanced_by_the_optimizer_but_changed_elsewhere_is_detected() -> None:
    for place in ("before", "after"):
        loop = make(advanced=True)
        found = loop.run(6, **{place: _average})
        assert {name.partition("/")[0] for name in found} == {"other"}


def test_frozen_parts_constants_and_the_wrappers_buffers_do_not_prevent_a_replay() -> None:
    base = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)).requires_grad_(False)
    loop = make(base)
    normed = parametrizations.spectral_norm(nn.Linear(4, 4))
    loop.net.insert(0, normed)
    optimizer = torch.optim.AdamW(loop.net.parameters(), lr=0.1)
    registry = StateRegistry()
    registry.register_module("model", loop.net)
    registry.register_module("base", base)
    registry.register_optimizer("optimizer", optimizer)
    registry.watchlist.kept = lambda: list(loop.net.buffers())
    assert Loop(loop.net, base, optimizer, registry).run(40) == {}
    assert registry.obstacles_to_catch_up() == ()


def test_slow_weights_kept_by_an_optimizer_do_not_prevent_a_replay() -> None:
    class Lookahead(torch.optim.SGD):
        @torch.no_grad()
        def step(self, closure: object = None) -> None:  # type: ignore[override]
            super().step()
            for group in self.param_groups:
                for parameter in group["params"]:
                    state = self.state[parameter]
                    slow = state.setdefault("slow", parameter.detach().clone())
                    state["count"] = state.get("count", 0) + 1
                    if state["count"] % 5 == 0:
                        slow.lerp_(parameter, 0.5)
                        parameter.copy_(slow)

    loop = make()
    optimizer = Lookahead(loop.net.parameters(), lr=0.1)
    registry = StateRegistry()
    registry.register_module("model", loop.net)
    registry.register_optimizer("optimizer", optimizer)
    registry.watchlist.kept = lambda: list(loop.net.buffers())
    assert Loop(loop.net, loop.other, optimizer, registry).run(20) == {}


def test_a_change_between_two_optimizers_of_one_step_is_detected() -> None:
    loop = make()
    second = torch.optim.SGD(loop.net[3].parameters(), lr=0.1)
    loop.registry.register_optimizer("second", second)
    movement = loop.registry.movement
    loop.run(1)
    for between in (None, _clip):
        for optimizer in (loop.optimizer, second):
            movement.before_step()
            optimizer.step()
            movement.after_step()
            if between is not None and optimizer is loop.optimizer:
                between(loop, 0)
        movement.boundary(applied=True)
        assert ("model/0.weight" in movement.outside) == (between is not None)
        movement.begin(catching_up=False, replayed=False)


def test_bytes_received_into_a_joiners_tensors_do_not_count_as_a_move() -> None:
    loop = make()
    movement = loop.registry.movement
    for _ in range(3):
        movement.boundary(applied=True)
        movement.begin(catching_up=True, replayed=False)
        loop.net[0].weight.detach().numpy()[:] = torch.randn(8, 4).numpy()
        movement.before_step()
        movement.after_step()
        loop.net[3].weight.detach().numpy()[:] = torch.randn(1, 8).numpy()
    assert movement.outside == {}


def test_an_added_parameter_group_does_not_count_as_a_move() -> None:
    loop = make()
    loop.optimizer = torch.optim.AdamW(loop.net[3].parameters(), lr=0.1)
    registry = loop.registry = StateRegistry()
    registry.register_module("model", loop.net)
    registry.register_optimizer("optimizer", loop.optimizer)
    registry.watchlist.kept = lambda: list(loop.net.buffers())

    def add(one: Loop, step: int) -> None:
        if step == 5:
            one.optimizer.add_param_group({"params": list(one.net[0].parameters())})

    assert loop.run(12, after=add) == {}


def test_watching_300_tensors_takes_under_3_ms_a_step(
    record_property: Callable[[str, object], None],
) -> None:
    net = nn.ModuleList(nn.Linear(4, 4) for _ in range(150))
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.1)
    registry = StateRegistry()
    registry.register_module("model", net)
    registry.register_optimizer("optimizer", optimizer)
    movement = registry.movement

    def step() -> None:
        movement.boundary(applied=True)
        movement.begin(catching_up=False, replayed=False)
        movement.before_step()
        movement.after_step()

    for _ in range(17):
        step()
    took: list[float] = []
    for _ in range(100):
        started = time.thread_time()
        step()
        took.append(time.thread_time() - started)
    usual_ms = 1000 * sorted(took)[len(took) // 2]
    record_property("watching 300 tensors, ms a step", usual_ms)
    print(f"watching 300 tensors: {usual_ms:.3f} ms a step (median)")
    assert usual_ms < 3
