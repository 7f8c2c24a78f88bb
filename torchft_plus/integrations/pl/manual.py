"""Manual optimization: a ``training_step`` that runs its own backwards and steps its own optimizers.

Each ``manual_backward`` is one step of the Manager, so a group can fail when a batch has had some of its updates. A
restarted group cannot continue such a batch, because it lacks the local variables of ``training_step``. So the registered
state includes a copy from the start of the batch. A group that joins takes one step without gradients, which tells all
groups to return to that copy and to run the batch again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from lightning_utilities import apply_to_collection

from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all, seed_of
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.job.run_record import of_whole_run
from torchft_plus.core.manager.record_encoding import encode_positions
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.process.patching import replaced
from torchft_plus.integrations.common.framework_steps import FrameworkLoader
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.common.state_copy import copy_state, restore_state
from torchft_plus.integrations.common.support import refuse
from torchft_plus.integrations.pl.progress import TrainingLoader
from torchft_plus.scripting.loaders.epochs import Draw
from torchft_plus.scripting.torchft_api.manager import GracefulExit

COPY = "start of the batch"
"""The name under which the copy is registered."""
_AGAIN = "run the batch again"
_NOT_COPIED = {COPY, "decisions", "torchft_plus", "torchft_plus_epochs", "torchft_plus_readers"}
"""The Manager's own values follow its steps, which are never undone."""
_MAX_SKIPS = 3
_keeping_versions: Any = torch.autograd._unsafe_preserve_version_counter  # pyright: ignore


class BatchLoader(FrameworkLoader):
    """Yields this group's batches under ``batch="wait"``. A batch may have any number of steps, and drawing begins none."""

    start: Mapping[str, int] | None = None
    """The positions before the unfinished batch, or None between batches. The Manager's may already be past it."""

    def __iter__(self) -> Iterator[Any]:
        assert self._place.group is not None
        epoch = self.epoch
        while self.epoch == epoch:
            refuse(
                {"an on_train_batch_start that returns -1": self._draw},
                "Shorten the epoch with limit_train_batches",
            )
            position = self._position()
            self._open(self._place.group, position)
            reads = self._data.cursors.take(self._place.of(self._place.group), position, 1)
            if not reads:
                raise self._data.no_batch(self._place.group, position)
            self.start = dict(self._manager.positions) if self.start is None else self.start
            self._draw = Draw(self._committed(), position, reads[0].end, 1, reads[0].ends_epoch)
            self._seeded.enter_context(generators_kept())
            self.seed()
            yield reads[0].batch

    def seed(self, *purpose: str) -> None:
        """Seed the global generators for the running batch."""
        seed_all(
            seed_of(
                self._seed.value,
                self._place.of(self._place.group or 0),
                self.epoch,
                self.batches_done,
                *purpose,
            )
        )

    def batch_ended(self, is_committed: bool) -> None:
        """Move on to the Manager's position, or else stay before the batch."""
        self._seeded.close()
        self._draw = None
        if is_committed:
            self.start = None

    def step_ended(self) -> None:
        """See ``DataOfSteps``. The batch goes on."""

    def _committed(self) -> int:
        return super()._committed() if self.start is None else self._source.committed(self.start)


class ManualLoop(TrainingLoader):
    """Runs the batches and the backwards of a module with ``automatic_optimization=False``.

    Args:
        trainer: Lightning's trainer.
        job: has the wrapped module.
        loader: the training data.
    """

    def __init__(self, trainer: Any, job: Job, loader: BatchLoader) -> None:
        require(Feature.MANUAL_OPTIMIZATION)
        super().__init__(trainer, job, loader, None)
        self._data = loader
        self._manager = job.manager
        self._model = job.models[0]
        self._reducer = self._model.reducer
        self._loop = trainer.fit_loop.epoch_loop
        self._reducer.stop_finite_check()  # The script's optimizers would apply the zeros of a skipped step.
        self._reducer.watch_gradients(self._gradient_arrives)
        self._parameters = [parameter for _, parameter in self._reducer.held_parameters()]
        self._batches_done = 0
        """Over all epochs."""
        self._saved: dict[str, Any] = {"copy": None}
        self._manager.state.register_state_dict(COPY, self._saved.copy, self._saved.update, shared=False)
        # This makes a restarted group fetch the state before it takes part.
        self._manager.state.register_state_dict("manual optimization", dict, lambda _: None)
        self._has_fetched = False
        """The copy has come from another group, and its batch has not begun here."""
        self._buffers: list[torch.Tensor] = []
        """The buffers as all groups last had them."""
        self._has_voted = self._is_void = False
        """``_is_void``: the running ``training_step`` will be undone, so the rest of it exchanges and logs nothing."""
        self._skips = 0

    # --- for the strategy ---

    @property
    def repeats_batch(self) -> bool:
        """Whether the state is that of a batch which has already begun, in another group or before an autosave."""
        return self._has_fetched

    def training_step(self, run: Callable[[Any], Any], batch: Any) -> Any:
        """Return the result of ``run(batch)``, which is repeated if a group joins."""
        if self._has_fetched:
            self._restore()  # The copy includes what the hooks before the batch have done.
        else:
            self._save()
        self._has_fetched, logged = False, list[str]()
        try:
            while True:
                with self._logging_once(logged):
                    output = self._attempt(run, apply_to_collection(batch, torch.Tensor, torch.Tensor.clone))
                if not self._is_void or self._job.refused:
                    break
                self._restore()
        except GracefulExit as leaving:
            if leaving.save and self._job.up_to_date:
                self._restore()
                self._job.leave(leaving)
            raise
        self._data.batch_ended(is_committed=not self._is_void)
        self._batches_done += not self._is_void
        if self._is_void:
            self._restore_counters()
        return output

    def backward(self, run: Callable[[], torch.Tensor]) -> torch.Tensor:
        """Return ``run()``, which is a backward, and average the gradients."""
        if self._is_void:
            return run()
        self._begin()
        loss = run()
        self._model.step_ends(by_backward=True)
        self._vote()
        return loss

    def for_checkpoint(self) -> dict[str, Any]:
        """Return what overrides ``Manager.progress``: the run's place, and the gradients, which later batches may add to."""
        start = self._data.start
        run_values = self._job.services.record.values
        if start is None:
            positions = encode_positions(self._job.services.step.data.positions, run_values)
        else:
            # The place of the run's first batch was noted before the seed was chosen.
            positions = encode_positions(start, of_whole_run(run_values))
        may_take_over = (
            self._job.services.saves.checkpoints.stands_by
        )  # It would write after the next backward.
        return {
            "positions": positions,
            "batches": self._batches_done,
            "gradients": self._copy_gradients() if may_take_over else [one.grad for one in self._parameters],
        }

    def start(self, progress: Mapping[str, Any] | None, closed_epochs: int) -> None:
        """Call before the first batch.

        Args:
            progress: the checkpoint's, with the result of ``for_checkpoint``, if the run resumes.
            closed_epochs: the number of epochs whose ``on_train_epoch_end`` the checkpoint includes.
        """
        if progress is not None and "gradients" in progress:
            self._set_gradients(progress["gradients"])
        if progress is not None and "batches" in progress:
            self._batches_done = progress["batches"]
        if not self.is_over():
            self._count_epochs(closed_epochs)
            self._join()
            closed_epochs = self._saved["copy"]["epochs"]  # Another group may have had a newer checkpoint.
            if not self._has_fetched and self.epoch > closed_epochs:
                self._count_epochs(closed_epochs)
                # The checkpoint lacks what this hook does, such as stepping a scheduler.
                self._calls._call_lightning_module_hook(self._trainer, "on_train_epoch_end")

    # --- Lightning's counters ---

    def _steps(self) -> int:
        return self._trainer.global_step

    def _locate(self) -> None:
        if self._job.refused:
            self._join()

    def _count(self, batches: int) -> None:
        super()._count(batches)
        self._loop._batches_that_stepped = self._batches_done
        if self._trainer.num_training_batches == math.inf:
            total = vars(self._loop.batch_progress.total)
            total.update(dict.fromkeys(total, self._batches_done))

    # --- steps ---

    def _join(self) -> None:
        """Take the step that makes the other groups return to the start of their batch, and go there too."""
        self._reducer.contribution.resume()
        while True:
            self._saved["copy"] = self._place()
            self._job.locate()
            # A checkpoint's gradients are equal in all groups, which would look as if they read the same data.
            gradients = [parameter.grad for parameter in self._parameters]
            self._set_gradients([None] * len(gradients))
            self._job.services.step.notes.add(_AGAIN)
            self._finish()
            if not self._job.refused:
                break
            self._set_gradients(gradients)
        self._has_fetched = "state" in self._saved["copy"]  # Otherwise no group has begun a batch.
        self._restore()

    def _attempt(self, run: Callable[[Any], Any], batch: Any) -> Any:
        self._has_voted = self._is_void = False
        self._reducer.contribution.resume()
        self._buffers = [buffer.clone() for buffer in self._reducer.kept_buffers()]
        self._data.seed("forward")
        output = run(batch)
        if not self._has_voted:  # The batch must be committed all the same.
            self._begin()
            self._vote()
        return output

    def _begin(self) -> None:
        """Begin a step. The groups compare their state then, so it must not show what this group's forward did to buffers."""
        buffers = tuple(self._reducer.kept_buffers())
        own = [buffer.clone() for buffer in buffers]
        with _keeping_versions(buffers):
            _fill(buffers, self._buffers)
            self._manager.start_step()
            _fill(buffers, own)

    def _vote(self) -> None:
        buffers = tuple(self._reducer.kept_buffers())
        with _keeping_versions(buffers):  # A later backward may use the graph of an earlier forward.
            is_applied = self._finish()
        self._buffers = [buffer.clone() for buffer in buffers]
        self._has_voted = True
        self._is_void = not is_applied or self._job.services.step.notes.total(_AGAIN) > 0
        if self._is_void:
            self._reducer.contribution.pause()
        else:
            self._reducer.contribution.resume()

    def _finish(self) -> bool:
        self._job.before_backward()
        outcome = self._manager.finish_step()
        self._job.after_backward()
        if outcome.applied:
            self._manager.record_or_step([], lambda: None)  # The update is up to the script.
        self._skips += outcome.skipped
        if self._skips > _MAX_SKIPS:
            raise ManagerError(
                f"the groups have skipped a step of this batch {self._skips} times, and manual optimization cannot leave "
                "it out: remove the call of manager.report_error()"
            )
        return outcome.applied

    def _gradient_arrives(self, index: int, parameter: torch.Tensor) -> bool:
        refuse(
            {"loss.backward() in manual optimization": not self._manager.in_step},
            "Call self.manual_backward(loss)",
        )
        return True

    @contextmanager
    def _logging_once(self, logged: list[str]) -> Generator[None]:
        """Drop the calls of ``log`` that an earlier run of the batch has made, and those of a void one."""
        results = self._loop._results
        repeated = len(logged)

        def log(fx: str, name: str, *args: Any, **kwargs: Any) -> None:
            nonlocal repeated
            repeated -= 1
            if repeated < 0 and not self._is_void:
                logged.append(name)
                type(results).log(results, fx, name, *args, **kwargs)

        with replaced(results, log=torch.compiler.disable(log)):  # pyright: ignore
            yield

    # --- the copy ---

    def _save(self) -> None:
        # This frees the last one first.
        self._skips = 0
        self._saved["copy"] = None
        self._saved["copy"] = self._place() | {"state": copy_state(self._manager.state, _NOT_COPIED)}

    def _place(self) -> dict[str, Any]:
        """Return the part of the copy that is not registered state."""
        return {
            "gradients": self._copy_gradients(),
            "positions": dict(self._manager.positions),
            "epochs": self._trainer.current_epoch,
            "steps": self._steps(),
            "batches": self._batches_done,
        }

    def _restore(self) -> None:
        copy = self._saved["copy"]
        if "state" in copy:
            restore_state(self._manager.state, copy["state"])
        self._set_gradients(copy["gradients"])
        self._data.start = copy["positions"]
        self._restore_counters()

    def _restore_counters(self) -> None:
        copy = self._saved["copy"]
        steps = self._loop.manual_optimization.optim_step_progress.total
        steps.ready = steps.completed = copy["steps"]
        self._batches_done = copy["batches"]

    def _copy_gradients(self) -> list[torch.Tensor | None]:
        return [None if one.grad is None else one.grad.detach().clone() for one in self._parameters]

    def _set_gradients(self, gradients: list[torch.Tensor | None]) -> None:
        for parameter, gradient in zip(self._parameters, gradients, strict=True):
            parameter.grad = None if gradient is None else gradient.to(parameter.device, copy=True)


@torch.no_grad()
def _fill(targets: tuple[torch.Tensor, ...], sources: list[torch.Tensor]) -> None:
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source)
