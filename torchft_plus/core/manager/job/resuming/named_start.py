"""A checkpoint that the user has named is used only until the run has saved a newer one. See ``RunCheckpoints.replacements``.

This module makes the exceptions, for scripts that would do something else with the newer checkpoint.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch

from lighthouse.common.messages import Head
from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.resuming.run_checkpoints import OwnSaves, RunCheckpoints
from torchft_plus.core.manager.job.saves.omissions import checksums
from torchft_plus.core.manager.job.saves.writer import Writer
from torchft_plus.core.manager.job.services import RunsJob, job_of
from torchft_plus.core.manager.training.outcome import StepPlan
from torchft_plus.core.state.model.composite import leaves
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.sources import OptimizerSource


class _RecentSave(NamedTuple):
    path: str
    step: int
    has_changed_weights: Callable[[], bool]
    """Compares the weights with those at the time of the save."""


class NamedStart(StepObserver):
    """Enters a rank's saves in ``RunCheckpoints``, and withdraws those from which its script must not resume."""

    stage = Stage.RESUMING

    def __init__(
        self, run_checkpoints: RunCheckpoints, writer: Writer, events: JobEvents, state: StateRegistry
    ) -> None:
        self._run_checkpoints = run_checkpoints
        self._writer = writer
        self._events = events
        self._state = state
        self._has_changed: Callable[[], bool] | None = None
        """Compares the state with the loaded one. None where a framework owns the loop."""
        self._recent: list[_RecentSave] = []
        """The script's saves since the last step began."""

    @property
    def _own(self) -> OwnSaves | None:
        return self._run_checkpoints.own_saves

    def script_has_loaded(self, is_replaced: bool) -> None:
        """Remember the loaded state, so that ``first_start`` can tell whether the script has changed it.

        Call after a load that the script's own code follows. That code may be meant only for the named checkpoint.
        """
        if self._own is None:
            return
        options = self._optimizer_options()
        weights = self._writer.weights.tensors()
        sums = _checksums(weights)
        self._has_changed = lambda: self._optimizer_options() != options or _checksums(weights) != sums
        if is_replaced:
            self._events.warn(
                "anything that the script derives from the loaded state, such as a frozen copy of the model, now comes from"
                " that newer checkpoint",
                Reservation(
                    Code.NEWER_CHECKPOINT_LOADED,
                    "the script got the run's newer checkpoint in place of the one that it names",
                    is_guess=True,
                ),
            )

    def first_start(self) -> None:
        if self._own is not None and self._has_changed is not None and self._has_changed():
            self._events.warn(
                f"the script has changed weights or optimizer settings after it loaded {self._own.named}, and would change a"
                " newer checkpoint again. A restart of all groups therefore goes back to the named one"
            )
            self._run_checkpoints.forget_named()

    def saving(self, path: str | os.PathLike[str], head: Head) -> None:
        """List a save from which the front end can resume. Call in every group, before the save."""
        if self._own is None or self._writer.role.head is None:
            return
        self._run_checkpoints.requested(os.fspath(path), head)
        if self._has_changed is not None:
            self._recent.append(_RecentSave(os.fspath(path), head.step, self._writer.weights.watch()))

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        """Withdraw the saves for which the script had put in other weights, such as their average."""
        for path, step, has_changed_weights in self._recent:
            if self._own is not None and plan.step == step + 1 and has_changed_weights():
                self._own.withdraw(path)
        self._recent.clear()

    def _optimizer_options(self) -> list[object]:
        sources = self._state.sources.values()
        return [source.capture().values for source in sources if isinstance(source, OptimizerSource)]


def head_of(progress: Mapping[str, Any]) -> Head:
    """Return the commit of a ``Manager.progress``."""
    return Head(progress["step"], progress["quorum_id"])


def named_start_of(manager: RunsJob) -> NamedStart:
    """Return the ``NamedStart`` of ``manager``."""
    return job_of(manager).parts.get(NamedStart)


def _checksums(weights: list[torch.Tensor]) -> dict[str, str]:
    parts = (leaf.detach() for weight in weights for leaf in leaves(weight))
    return checksums({str(index): part for index, part in enumerate(parts) if part.numel()})
