"""The training loader that ``Accelerator.prepare`` returns, and its steps."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass
from typing import Any

import torch

from torchft_plus.core.data.step import Step
from torchft_plus.integrations.common.framework_steps import FrameworkStep
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.common.step_counter import StepCounterGuard
from torchft_plus.scripting.loaders.epochs import DataLoopError
from torchft_plus.scripting.loaders.step_loader import StepLoader, services_of


class DeviceStep:
    """A ``Step`` whose batches are on the device. It forwards ``epoch``, ``add``, ``sums`` and ``outcome``."""

    def __init__(self, step: Step, batches: Iterator[Any], guard: StepCounterGuard) -> None:
        self._step = step
        self._batches = batches
        self._guard = guard
        self.is_weighed = False
        """Whether the script has called ``weigh``, so that its losses must not be divided by the accumulation."""

    @property
    def number(self) -> int:
        """The number of steps that the run has committed before this one."""
        self._guard.reads_step = True
        return self._step.number

    def weigh(self, tokens: float | torch.Tensor) -> None:
        """See ``Step.weigh``."""
        self._step.weigh(tokens)
        self.is_weighed = True

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self._batches)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._step, name)


@dataclass(frozen=True, slots=True)
class LoopHooks:
    """What a ``TrainingLoader`` needs from its framework."""

    place: Callable[[Any], Any]
    """Moves a batch to the device."""
    before_draw: Callable[[], object]
    """Runs before the script gets a batch of a flat loop, or a step."""
    too_many: Callable[[], str]
    """Returns the framework's advice for a flat loop that draws a batch before the last step has ended."""
    set_applies: Callable[[bool], object] = lambda _: None
    """Tells the optimizers and schedulers whether to step."""
    without_effect: Callable[[], AbstractContextManager[None] | None] = lambda: None
    """Returns a block in which a batch changes nothing, or None if that cannot be ensured."""


class TrainingLoader:
    """A ``StepLoader`` whose batches are on the device. It forwards ``epochs``, ``set_epoch`` and the rest."""

    def __init__(self, job: Job, guard: StepCounterGuard, loader: StepLoader, hooks: LoopHooks) -> None:
        self._job = job
        self._guard = guard
        self._loader = loader
        self._hooks = hooks
        self._has_passed_epochs = False
        self.in_use = False
        """Whether the script has drawn a batch, and has not reached the end of that epoch."""
        self.iterating = False
        """Like ``in_use``, but also False once the script has left the loop with ``break``."""
        self.step: DeviceStep | None = None
        """The step that ``steps`` has yielded last."""

    @property
    def total_batch_size(self) -> int | None:
        """The samples of all ranks in a batch, or None if the loader does not say."""
        return self._loader.batch_size and self._loader.batch_size * self._loader.world_size

    @property
    def total_dataset_length(self) -> int:
        """The length of the dataset."""
        return len(self._loader.dataset)

    def __len__(self) -> int:
        return len(self._loader)

    def __bool__(self) -> bool:
        return True

    def __iter__(self) -> Iterator[Any]:
        return self._looping(self._batches)

    def steps(self, stop: int | None = None) -> Iterator[DeviceStep]:
        """See ``StepLoader.steps``."""
        self._guard.knows_step |= stop is not None
        return self._looping(lambda: self._steps(stop))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def _looping(self, begin: Callable[[], Generator[Any]]) -> Iterator[Any]:
        self._guard.refuse_to_continue()
        self._job.services.peers.pass_barriers()
        try:
            with closing(begin()) as source:
                for drawn in source:
                    self._hooks.before_draw()
                    self.in_use = self.iterating = True
                    yield drawn
                    if self._guard.finished:
                        break
        finally:
            self.iterating = False
        self.in_use = False

    def _batches(self) -> Generator[Any]:
        manager = self._job.manager
        is_empty = True
        for batch in self._job.batches():
            is_empty = False
            outcome = manager.last_outcome
            yield self._hooks.place(batch)
            if manager.last_outcome is outcome and self._loader.ends_step:
                raise DataLoopError(
                    f"a batch was drawn before the previous step ended. {self._hooks.too_many()}"
                )
        if is_empty and manager.in_step:
            # The code after the loop usually needs what the loop assigns, such as the last loss.
            block = self._hooks.without_effect()
            self._warn_of_past_epochs("no batches" if block is None else "one batch, which is not trained on")
            if block is not None:
                with block:
                    yield from map(self._hooks.place, services_of(self._loader).stand_in())

    def _steps(self, stop: int | None) -> Generator[DeviceStep]:
        is_empty = True
        for step in self._job.steps(stop):
            is_empty = False
            yield self._begin(step)
        if is_empty and stop is None and self._job.manager.in_step:
            self._warn_of_past_epochs("no batches")

    def _warn_of_past_epochs(self, batches: str) -> None:
        if not self._has_passed_epochs:
            self._has_passed_epochs = True
            self._job.storage.warn(
                f"{self._job.manager.replica_id()} runs the script's code for each epoch that the run has finished, with "
                f"{batches}. If that code fails or is slow, write the loop as `for epoch in loader.epochs(n)`"
            )

    def _begin(self, step: FrameworkStep) -> DeviceStep:
        self._hooks.set_applies(True)  # An update within the inner loop must be refused, and not skipped.
        self._guard.before_backward()
        self.step = DeviceStep(step, self._batches_of(step), self._guard)
        return self.step

    def _batches_of(self, step: FrameworkStep) -> Iterator[Any]:
        for batch in step:
            self._job.running_rank = step.virtual_rank
            yield self._hooks.place(batch)
            self._job.running_rank = None
        self._guard.after_backward()
        self._hooks.set_applies(not self._guard.finished)
