"""The iterator behind ``Manager.steps``."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import numpy as np
import torch
import xxhash

from lighthouse.common.messages import Head
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan, UnsupportedLoopError
from torchft_plus.core.manager.training.step_data import LoopPhase


class Stepping(Protocol):
    """What the iterator needs from the Manager."""

    in_step: bool

    @property
    def started(self) -> bool: ...
    @property
    def windowed(self) -> bool: ...
    @property
    def last_outcome(self) -> StepOutcome | None: ...
    @property
    def positions(self) -> dict[str, int]: ...
    @property
    def reader_states(self) -> dict[str, list[Any]]: ...
    def current_step(self) -> int: ...
    def replica_id(self) -> str: ...
    def start_step(self) -> StepPlan: ...
    def restore_commit(
        self, commit: Head, positions: Mapping[str, int], reader_states: Mapping[str, Sequence[Any]]
    ) -> None: ...


def iterate_steps(
    manager: Stepping,
    stop: int | None,
    start: int,
    reseed: bool,
    phase: LoopPhase,
    is_cut_off: Callable[[], bool],
) -> Iterator[int]:
    """See ``Manager.steps``. ``phase`` counts the steps of an iteration."""
    if manager.windowed:
        raise UnsupportedLoopError(
            "manager.steps() cannot count the inner steps of DiLoCo or LocalSGD: loop on manager.current_step(), which "
            "counts syncs"
        )
    if start > manager.current_step():
        if manager.started:
            raise ValueError(
                f"start is {start}, but training has begun and is at step {manager.current_step()}"
            )
        manager.restore_commit(Head(start), manager.positions, manager.reader_states)
    seed = _seeder(manager.replica_id()) if reseed else None
    while (stop is None or manager.current_step() < stop) and not is_cut_off():
        if not manager.in_step:
            manager.start_step()  # A group that is catching up jumps to the run's step here.
        step = manager.current_step()
        before = manager.last_outcome
        if stop is not None and step >= stop:
            return
        if seed is not None:
            seed(step)
        phase.steps = 0
        try:
            yield step
        finally:
            phase.steps = None
        if manager.last_outcome is before:
            raise UnsupportedLoopError(
                f"iteration {step} of manager.steps() did not finish its step. Every iteration needs a backward outside "
                "no_sync(): accumulate gradients in an inner loop, and call manager.report_error() instead of `continue`"
            )


def _seeder(group: str) -> Callable[[int], None]:
    """Return a function that seeds the global generators for a step. Ranks whose generators were equal stay equal."""
    generators = [torch.default_generator]
    if torch.cuda.is_initialized():
        generators.append(torch.cuda.default_generators[torch.cuda.current_device()])
    setters: list[tuple[int, Callable[[int], object]]] = [
        (random.getrandbits(64), random.seed),
        (int(np.random.randint(2**31)), lambda seed: np.random.seed([seed >> 32, seed % 2**32])),
        *((generator.initial_seed(), generator.manual_seed) for generator in generators),
    ]

    def seed(step: int) -> None:
        for base, set_seed in setters:
            set_seed(xxhash.xxh3_64_intdigest(f"{base} {group} {step}".encode()))

    return seed
