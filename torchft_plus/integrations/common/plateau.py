"""Keeps schedulers that follow a metric, such as ``ReduceLROnPlateau``, equal in all groups.

Each group evaluates on its own and steps its own scheduler, so the results may differ. The writer's learning rates and
scheduler states therefore travel with every step, and all groups adopt them before the update. A restarted group
receives the whole state at one boundary, after the others have evaluated, because it could not evaluate while it replays.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.process.heap import instances_of
from torchft_plus.core.state.model.probing import following, is_saved_directly
from torchft_plus.core.state.model.registry import register_for_script
from torchft_plus.core.state.model.sources import OptimizerSource
from torchft_plus.core.state.model.values import Json, decode, encode
from torchft_plus.scripting.torchft_api.manager import Manager
from torchft_plus.scripting.watch.schedulers import schedulers_of
from torchft_plus.scripting.windows.rate_schedule import is_plain

_KEY = "plateau schedulers"


class Plateaus(StepObserver):
    """Finds such schedulers at the first step. It does nothing in a job without any."""

    stage = Stage.FRAMEWORK

    def __init__(self, manager: Manager) -> None:
        self._manager = manager
        self._notes = job_of(manager).step.notes
        self.optimizers: list[torch.optim.Optimizer] = []
        """The job's optimizers."""
        self.schedulers: list[Any] = []
        """Before the first step, a framework may add schedulers of other classes that follow a metric."""
        job_of(manager).parts.add(self)

    def first_start(self) -> None:
        found = [
            scheduler
            for scheduler in schedulers_of(self.optimizers)
            if isinstance(scheduler, ReduceLROnPlateau)
        ]
        self.schedulers = list(dict.fromkeys([*self.schedulers, *found, *self._greedy_schedulers()]))
        if not self.schedulers:
            return
        state = self._manager.state
        unused_name = self._manager.script_state.unused_name
        for scheduler in self.schedulers:
            if is_saved_directly(state.sources.values(), scheduler):
                continue
            if is_plain(scheduler.state_dict()) or not state.holds(scheduler):
                register_for_script(state, unused_name("scheduler"), scheduler)
        # This makes a restarted group fetch the state before it takes part.
        state.register_state_dict(unused_name(type(self.schedulers[0]).__name__), dict, lambda _: None)
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        with_rates = following(state.sources.values(), [*map(vars, self.schedulers), *groups])
        for source in state.sources.values():
            if source in with_rates or isinstance(source, OptimizerSource):
                source.compares_values = False

    def notes(self) -> Mapping[str, float]:
        if self.schedulers and self._manager.ranks.rank == 0:
            self._notes.offer(_KEY, self._values(), priority=int(self._manager.is_writer()))
        return {}

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        if not self.schedulers or (agreed := self._notes.chosen(_KEY)) in (None, self._values()):
            return
        for scheduler, (state, rates) in zip(self.schedulers, decode(agreed, _KEY), strict=True):
            scheduler.load_state_dict(state)
            for group, rate in zip(scheduler.optimizer.param_groups, rates, strict=True):
                if isinstance(group["lr"], torch.Tensor):
                    group["lr"].fill_(rate)
                else:
                    group["lr"] = rate

    def _values(self) -> Json:
        values = [
            [scheduler.state_dict(), [float(group["lr"]) for group in scheduler.optimizer.param_groups]]
            for scheduler in self.schedulers
        ]
        return encode(values, _KEY)

    def _greedy_schedulers(self) -> list[Any]:
        """Return the job's instances of transformers' ``GreedyLR``, which is no ``LRScheduler``."""
        kind = getattr(sys.modules.get("transformers.optimization"), "GreedyLR", None)
        found: list[Any] = [] if kind is None else instances_of(kind)
        return [
            scheduler
            for optimizer in self.optimizers
            for scheduler in found
            if scheduler.optimizer.param_groups[0] is optimizer.param_groups[0]
        ]
