"""What the outer loop does around other groups' syncs, with a scripted Manager."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import nn

from lighthouse.common.messages import Head
from torchft_plus.core.manager.training.outcome import Left, Speed, StepOutcome, StepPlan
from torchft_plus.core.semi_sync.fragment import Fragment
from torchft_plus.core.semi_sync.outer_loop import OuterLoop
from torchft_plus.core.semi_sync.schedule import Schedule, TimedWindow
from torchft_plus.core.state.model.registry import StateRegistry


class Scripted:
    """A Manager that never catches up, while the other groups commit one sync after another."""

    def __init__(self) -> None:
        self.state = StateRegistry()
        self.step = 0

    def attach(self, reduction: Any) -> None: ...

    def use_windows(self) -> None: ...

    def start_step(self) -> StepPlan:
        return StepPlan(self.step + 1, catching_up=True)

    def inner_step_done(self) -> None: ...

    def window_is_due(
        self, inner_steps: int, ready: bool = False, least_peers: int = 1, grace_ms: int = 0
    ) -> bool:
        return False

    def launch_step(self, weight: float) -> None: ...

    def finish_step(
        self, scalars: Mapping[str, float] | None = None, positions: Mapping[str, int] | None = None
    ) -> StepOutcome:
        self.step += 1
        if self.step == 2:  # A quorum ended meanwhile.
            self.step -= 1
            self.finish_step = self._commit
            return StepOutcome(Head(self.step, 1), refused=True, catching_up=True)
        return StepOutcome(Head(self.step, 1), applied=True, catching_up=True, contributors=2)

    def _commit(self, *given: Any) -> StepOutcome:
        self.step += 1
        return StepOutcome(Head(self.step, 1), applied=True, catching_up=True, contributors=2)

    def record_or_step(self, optimizers: list[torch.optim.Optimizer], step: Callable[[], Any]) -> Any: ...

    def report_error(self, error: Exception) -> None: ...

    def current_step(self) -> int:
        return self.step


def test_a_group_that_is_behind_when_the_run_ends_does_not_wait_for_its_state() -> None:
    model = nn.Linear(2, 1)
    named = list(model.named_parameters())
    outer = torch.optim.SGD([p for _, p in named], lr=1.0)
    told: list[int] = []
    manager = Scripted()
    loop = OuterLoop(
        manager, [Fragment(named, outer)], Schedule(5), syncs=4, on_commit=lambda o: told.append(o.head.step)
    )
    loop.open()
    assert told == [1, 2, 3, 4], "each commit is told once, a refused one is not"
    assert (manager.current_step(), loop.inner_steps) == (4, 0)


class InSync(Scripted):
    """A Manager that is in sync, and lets each window end when the loop requests it."""

    def __init__(self) -> None:
        super().__init__()
        self.polls: list[tuple[int, bool, int, int]] = []
        self.weights: list[float] = []

    def start_step(self) -> StepPlan:
        return StepPlan(self.step + 1, catching_up=False)

    def window_is_due(
        self, inner_steps: int, ready: bool = False, least_peers: int = 1, grace_ms: int = 0
    ) -> bool:
        self.polls.append((inner_steps, ready, least_peers, grace_ms))
        return ready

    def launch_step(self, weight: float) -> None:
        self.weights.append(weight)

    def finish_step(self, *given: Any) -> StepOutcome:
        self.step += 1
        return StepOutcome(Head(self.step, 1), applied=True, contributed=True, contributors=2)


def test_a_window_that_ends_by_time_counts_by_its_tokens() -> None:
    model = nn.Linear(2, 1)
    named = list(model.named_parameters())
    outer = torch.optim.SGD([p for _, p in named], lr=1.0)
    now_s = [0.0]
    manager = InSync()
    loop = OuterLoop(
        manager,
        [Fragment(named, outer)],
        Schedule(100),
        timed=TimedWindow(seconds=10, least_groups=3, grace_seconds=0.5),
        clock=lambda: now_s[0],
    )
    loop.open()
    for tokens, at_s in ((5, 4.0), (7, 10.0), (2, 12.0), (3, 20.0)):
        now_s[0] = at_s
        loop.inner_step_done(tokens=tokens)
    assert manager.weights == [12.0, 5.0]
    assert manager.polls == [(1, False, 3, 500), (2, True, 3, 500), (1, False, 3, 500), (2, True, 3, 500)]


class BesideFastGroups(InSync):
    """Two other groups take a second for each inner step, and this one takes ``step_s``."""

    def __init__(self, window: int, step_s: float) -> None:
        super().__init__()
        self.window, self.step_s = window, step_s
        self.now_s = self.synced_s = 0.0
        self.windows: list[tuple[float, float]] = []
        """The time at which this group arrived at each sync, and its weight."""

    def replica_id(self) -> str:
        return "own"

    def window_is_due(
        self, inner_steps: int, ready: bool = False, least_peers: int = 1, grace_ms: int = 0
    ) -> bool:
        return ready or self.now_s - self.synced_s > self.window + grace_ms / 1000

    def wait_for_window(self, inner_steps: int, seconds: float, least_peers: int = 1) -> None:
        self.now_s += max(0.0, seconds)

    def finish_step(self, *given: Any) -> StepOutcome:
        steps, fast = self.weights[-1], Speed(self.window, self.window, 0)
        self.windows.append((self.now_s - self.synced_s, steps))
        self.synced_s = self.now_s = max(self.now_s, self.synced_s + self.window)
        speeds = {"own": Speed(steps * self.step_s, steps, 0), "b": fast, "c": fast}
        return replace(super().finish_step(), speeds=speeds)


def second_window(window: int, step_s: float, **timed: Any) -> tuple[float, float]:
    named = list(nn.Linear(2, 1).named_parameters())
    manager, fragment = (
        BesideFastGroups(window, step_s),
        Fragment(named, torch.optim.SGD(dict(named).values())),
    )
    timing = TimedWindow(1_000, **timed)
    loop = OuterLoop(manager, [fragment], Schedule(window), timed=timing, clock=lambda: manager.now_s)
    loop.open()
    while len(manager.windows) < 2:
        manager.now_s += step_s
        loop.inner_step_done()
    return manager.windows[1]


@pytest.mark.parametrize("step_s", [2.95, 3.0, 3.05])
def test_a_slow_group_fits_its_inner_steps_into_the_others_window(step_s: float) -> None:
    for window in range(3, 31):
        seconds, steps = second_window(window, step_s)
        assert seconds >= window - 1e-9, "an earlier arrival would end the others' windows"
        assert (2 * window + steps) / (3 * seconds) >= 0.72


def test_the_grace_time_is_still_granted_and_an_equally_fast_group_takes_all_steps() -> None:
    assert second_window(6, 3.0, grace_seconds=4) == (12, 4)
    assert second_window(6, 3.0, least_groups=2) == (6, 2)
    assert second_window(6, 1.125) == (6.75, 6)


class Leaving(InSync):
    """A Manager that leaves the run after its first sync."""

    def start_step(self):
        if self.step:
            raise Left(save=True)
        return super().start_step()

    def is_participating(self):
        return True


def open_loop(manager, window, **options):
    model = nn.Linear(2, 1)
    fragment = Fragment(list(model.named_parameters()), torch.optim.SGD(model.parameters(), lr=1.0))
    loop = OuterLoop(manager, [fragment], Schedule(window), **options)
    loop.open()
    return loop


def test_the_rest_of_a_window_includes_the_sync_and_ignores_one_slow_step():
    class SlowSync(InSync):
        now_s = 0.0

        def finish_step(self, *given):
            self.now_s += 7
            return super().finish_step()

    manager = SlowSync()
    loop = open_loop(manager, 4, clock=lambda: manager.now_s)
    rests_s = []
    for step_s in (100, 2, 2, 2, 2):
        manager.now_s += step_s
        loop.inner_step_done()
        rests_s.append(loop.rest_s)
    assert rests_s == [300, 4, 2, 8 + 7, 6 + 7]


def test_a_group_that_is_asked_to_leave_in_the_last_window_finishes_the_run():
    loop = open_loop(Leaving(), 1, syncs=1)
    assert loop.inner_step_done().head.step == 1
    loop.exit_if_left()


@pytest.mark.parametrize("syncs", [None, 2])
def test_a_leaving_group_returns_from_its_sync(syncs):
    manager, steps = Leaving(), []
    loop = open_loop(manager, 1, syncs=syncs)
    with pytest.raises(Left) as left:
        for _ in range(2):
            steps.append(loop.inner_step_done().head.step)
    assert (steps, manager.step, left.value.save) == ([1], 1, True)
