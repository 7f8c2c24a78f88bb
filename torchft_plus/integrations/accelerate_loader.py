"""The training loader that ``Accelerator.prepare`` returns, and its steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from accelerate.utils import send_to_device

from torchft_plus.data.step import Step
from torchft_plus.data.step_loader import StepLoader
from torchft_plus.integrations.job import Job
from torchft_plus.integrations.step_counter import StepCounterGuard
from torchft_plus.manager.settings import SettingsError


class DeviceStep:
    """A ``Step`` whose batches are on the device. It forwards ``epoch``, ``add``, ``sums`` and ``outcome``."""

    def __init__(self, step: Step, batches: Iterator[Any], guard: StepCounterGuard) -> None:
        self._step, self._batches, self._guard = step, batches, guard
        self.is_weighed = False
        """Whether the script has called ``weigh``, so that its losses must not be divided by the accumulation."""

    @property
    def number(self) -> int:
        """The number of steps that the run has committed before this one."""
        self._guard.knows_step = True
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


class TrainingLoader:
    """A ``StepLoader`` that moves its batches to the device. It forwards ``epochs``, ``set_epoch`` and the rest."""

    def __init__(
        self, job: Job, guard: StepCounterGuard, loader: StepLoader, device: Any, non_blocking: bool
    ) -> None:
        self._job, self._guard, self._loader = job, guard, loader
        self._device, self._non_blocking = device, non_blocking
        self.in_use = False
        """Whether the script has drawn a batch, and has not reached the end of that epoch."""
        self.iterating = False
        """Like ``in_use``, but also False once the script has left the loop with ``break``."""
        self.step: DeviceStep | None = None
        """The step that ``steps`` has yielded last."""
        self.set_applies: Callable[[bool], object] = lambda _: None
        """Tells the optimizers and schedulers whether to step."""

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
        return self._looping(lambda: map(self._placed, self._job.batches()))

    def steps(self, stop: int | None = None) -> Iterator[DeviceStep]:
        """See ``StepLoader.steps``.

        Raises:
            SettingsError: ``batch`` is "elastic".
        """
        if self._loader.batch == "elastic":
            raise SettingsError('loader.steps() needs Accelerator(batch="constant")')
        self._guard.knows_step |= stop is not None
        return self._looping(lambda: map(self._begin, self._job.steps(stop)))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def _looping(self, begin: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        self._guard.refuse_to_continue()
        self._job.services.pass_barriers()
        try:
            for drawn in begin():
                self.in_use = self.iterating = True
                yield drawn
                if self._guard.finished:
                    break
        finally:
            self.iterating = False
        self.in_use = False

    def _begin(self, step: Step) -> DeviceStep:
        self.set_applies(True)  # An update within the inner loop must be refused, and not skipped.
        self._guard.before_backward()
        self.step = DeviceStep(step, self._batches_of(step), self._guard)
        return self.step

    def _batches_of(self, step: Step) -> Iterator[Any]:
        yield from map(self._placed, step)
        self._guard.after_backward()
        self.set_applies(not self._guard.finished)

    def _placed(self, batch: Any) -> Any:
        return batch if self._device is None else send_to_device(batch, self._device, self._non_blocking)
