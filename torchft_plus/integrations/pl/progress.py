"""Feeds Lightning's training loop, and keeps its counters at the run's position."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from torchft_plus.integrations.common.framework_steps import FrameworkLoader
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.common.support import refuse
from torchft_plus.integrations.pl.package import package_of
from torchft_plus.integrations.pl.steps import LightningSteps, takes_iterator
from torchft_plus.scripting.loaders.step_loader import StepLoader


class _OwnSampler:
    """Stands for a sampler of the loader that this process reads."""

    _trainer: Any
    _loader: StepLoader
    _path: tuple[str, ...]

    def __init__(self, trainer: Any, loader: StepLoader, *path: str) -> None:
        vars(self).update(_trainer=trainer, _loader=loader, _path=path)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        if (self._path[-1], name) == ("sampler", "set_epoch"):
            return self._set_epoch
        if (*self._path, name) == ("batch_sampler", "sampler"):
            return _OwnSampler(self._trainer, self._loader, *self._path, name)
        return getattr(self._own(), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._own(), name, value)

    def __len__(self) -> int:
        return len(self._own())

    def __bool__(self) -> bool:
        return True

    @property
    def __class__(self) -> type:  # pyright: ignore[reportIncompatibleMethodOverride]
        return type(self._own())

    def _set_epoch(self, epoch: int) -> None:
        """The run's loader passes Lightning's epoch on when it begins to read, which is after the script's hooks.

        It stops once the script has set an epoch itself. From then on all calls are forwarded, so that the last one counts.
        """
        loader = self._loader
        own = self._own()
        is_lightnings = epoch == self._trainer.current_epoch
        if is_lightnings:
            loader.set_epoch(epoch)
        if own is loader or not isinstance(loader, FrameworkLoader):
            return
        if loader.script_tells_epoch(own) or (not is_lightnings and hasattr(own, "set_epoch")):
            own.set_epoch(epoch)

    def _own(self) -> Any:
        """Without such a sampler, this is the run's loader."""
        part: Any = self._loader
        for name in ("own", *self._path):
            part = getattr(part, name, None)
        return self._loader if part is None else part


class TrainingLoader:
    """Yields the batches of a ``StepLoader``, and keeps Lightning's counters at the run's position.

    It does not end when the position jumps to a later epoch, so Lightning runs no hooks for the epochs in between.
    """

    def __init__(
        self, trainer: Any, job: Job, loader: StepLoader, constant_steps: LightningSteps | None
    ) -> None:
        self._trainer = trainer
        self._job = job
        self._loader = loader
        self._constant_steps = constant_steps
        self._draws_late = takes_iterator(trainer.lightning_module)
        """``training_step`` draws the batch, when Lightning has already counted it."""
        self._calls = package_of(trainer).calls
        self.batch_size = loader.batch_size
        self.sampler = _OwnSampler(trainer, loader, "sampler")
        self.batch_sampler = _OwnSampler(trainer, loader, "batch_sampler")

    @property
    def dataset(self) -> Any:
        """The dataset that this process reads."""
        return self._loader.dataset

    def __getattr__(self, name: str) -> Any:
        """Let the script's hooks reach its own loader. Lightning must not find a state there, since the run keeps it."""
        if name.startswith("_") or name in ("state_dict", "load_state_dict", "worker_init_fn"):
            raise AttributeError(name)
        return getattr(getattr(self._loader, "own", None), name)

    def __len__(self) -> int:
        return len(self._loader)

    def __bool__(self) -> bool:
        return True

    def __iter__(self) -> Iterator[Any]:
        if fetcher := self._trainer.fit_loop._data_fetcher:
            fetcher.prefetch_batches = 0  # Reading ahead in a stream would begin the next step.
        return self._batches()

    def _batches(self) -> Iterator[Any]:
        trainer = self._trainer
        job = self._job
        epoch = trainer.current_epoch
        while self.locate():
            if epoch != (epoch := trainer.current_epoch):  # The hooks may set what depends on the epoch.
                self.sampler.set_epoch(epoch)
                self.batch_sampler.sampler.set_epoch(epoch)
                self._calls._call_callback_hooks(trainer, "on_train_epoch_start")
                self._calls._call_lightning_module_hook(trainer, "on_train_epoch_start")
            for batch, index in self._own_batches():
                self._count(index)
                if self._draws_late:
                    trainer.fit_loop.epoch_loop.batch_progress.increment_ready()
                    trainer.fit_loop.epoch_loop.batch_progress.increment_started()
                yield batch
                if job.refused and not job.manager.in_step:
                    break

    def _own_batches(self) -> Iterator[tuple[Any, int]]:
        """Yield the batches that Lightning's loop gets in the rest of the epoch, each with its index."""
        if self._constant_steps is None:
            yield from ((batch, self._loader.batches_done - 1) for batch in self._job.batches())
            return
        for step in self._job.steps():
            for index, batch in enumerate(self._constant_steps.first_accumulation(step)):
                refuse({"a batch that is None": batch is None}, "Filter such samples in the dataset")
                yield batch, step.first_batch + index

    def locate(self) -> bool:
        """Move Lightning's counters to the run's position, and return whether steps are left."""
        loader = self._loader
        if not self.is_over():
            self._locate()
        loader.set_epoch(self.epoch)
        self._count(loader.batches_done)
        return not self.is_over()

    def batch_begins(self) -> None:
        """Make Lightning step after an accumulation that is short. It does not know where a stream ends."""
        loop = self._trainer.fit_loop.epoch_loop
        ends_accumulation = (
            self._loader.ends_step if self._constant_steps is None else self._constant_steps.is_last_place
        )
        loop.batch_progress.is_last_batch |= (
            ends_accumulation and not self._draws_late and loop._should_accumulate()
        )

    def step_ended(self) -> None:
        """Tell Lightning if any virtual rank has ended the epoch, or undo the count of a refused step, which it is about to add."""
        fit_loop = self._trainer.fit_loop
        refused = self._job.refused
        loop = fit_loop.epoch_loop
        if refused:
            self._count(self._loader.batches_done)
            loop.automatic_optimization.optim_progress.optimizer.step.total.completed -= 1
        if refused or self._loader.epoch > self._trainer.current_epoch:
            loop.batch_progress.is_last_batch = fit_loop._data_fetcher.done = not refused

    def _locate(self) -> None:
        self._job.locate()

    def _steps(self) -> int:
        """Return the run's value of ``global_step``."""
        return self._job.manager.current_step()

    @property
    def epoch(self) -> int:
        """The epoch of the next batch. With ``limit_train_batches``, an epoch ends before the data does."""
        return self._loader.epoch + (self._loader.batches_done >= self._trainer.num_training_batches)

    def is_over(self) -> bool:
        """Return whether the run has taken all its steps."""
        trainer = self._trainer
        return 0 <= trainer.max_steps <= self._steps() or 0 <= trainer.max_epochs <= self.epoch

    def _count_epochs(self, epochs: int) -> None:
        """Set the counters to ``epochs`` finished epochs."""
        progress = self._trainer.fit_loop.epoch_progress
        for tracker in (progress.total, progress.current):
            jump = epochs - tracker.processed
            tracker.ready, tracker.started = tracker.ready + jump, tracker.started + jump
            tracker.processed = tracker.completed = epochs

    def _count(self, batches: int) -> None:
        """Set the counters to ``batches`` finished batches of the loader's epoch."""
        fit_loop = self._trainer.fit_loop
        epoch = self._loader.epoch
        steps = self._steps()
        loop = fit_loop.epoch_loop
        self._count_epochs(epoch)
        length = self._trainer.num_training_batches
        accumulate = self._loader.accumulate
        total = steps * accumulate + batches % accumulate if length == math.inf else epoch * length + batches
        for tracker, count in (
            (loop.batch_progress.current, batches),
            (loop.batch_progress.total, total),
            (loop.automatic_optimization.optim_progress.optimizer.step.total, steps),
        ):
            vars(tracker).update(dict.fromkeys(vars(tracker), count))
        loop._batches_that_stepped = steps
        fit_loop._data_fetcher.fetched = batches
