"""Runs Trainer's callbacks in a job whose writer can change."""

from __future__ import annotations

import copy
import functools
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import transformers
from transformers.trainer_callback import CallbackHandler
from transformers.trainer_utils import has_length

from torchft_plus.core.data.randomness.seeding import generators_kept
from torchft_plus.core.manager.job.exits.exits import evaluations_of
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.state.model.registry import attributes_of
from torchft_plus.integrations.common.job import Job


class WriterRole:
    """Tells the script and its callbacks whether this process writes. Create it on all ranks.

    Before the first step the group of index 0 is the writer, but not if it returns to a job that has one.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self._found_peers: bool = job.services.group.from_leader(job.services.resuming.peers_hold_state)

    @property
    def is_returning(self) -> bool:
        """Whether other groups were training when this one started, and it has not met them yet."""
        return self._found_peers and not (self._job.manager.started or self._job.finished)

    @property
    def is_writer(self) -> bool:
        """Whether this process is the job's writer."""
        return self._job.manager.is_writer() and not self.is_returning

    def asked_by(self, kind: Any) -> AbstractContextManager[None]:
        """Return a block in which ``should_save`` of the arguments' class ``kind`` is true only in the writer's group."""
        stock = kind.should_save.fget

        def should_save(args: Any) -> bool:
            return stock(args) and self._job.manager.is_writer_group() and not self.is_returning

        return replaced(kind, should_save=property(should_save))


class Callbacks(CallbackHandler):
    """Runs transformers' loggers only on the writer, and lets the groups agree before they stop."""

    def __init__(self, original: CallbackHandler, job: Job, role: WriterRole) -> None:
        vars(self).update(vars(original))
        self._job = job
        self._role = role
        self._training = self._reporting = self._has_begun_step = False
        self.batches_per_epoch = 1
        """As Trainer counts them. For a stream without a length, it takes those of the whole run."""
        self.has_ended_epoch = False
        """Whether ``on_epoch_end`` has run since the last step."""
        self.saved_step = 0
        """The step of the last ``on_save``."""
        self._step_epoch = 0
        self._step_batches = 0
        """The batches of ``_step_epoch``, with those of the running step that are known."""

    def epochs_done(self) -> float:
        """Return the value for ``state.epoch``."""
        loader = self._job.loader
        assert loader is not None
        return loader.epoch + loader.batches_done / self.batches_per_epoch

    def _count_batches(self, event: str, loader: Any) -> None:
        """A flat loop has drawn all batches of a step when it begins. Those of an accumulation are counted as they end."""
        if event == "on_step_begin":
            self._step_epoch = loader.epoch
            self._step_batches = loader.batches_done
        elif event in ("on_substep_end", "on_step_end") and self._has_begun_step:
            self._step_batches += 1

    def _epochs_after_step(self, loader: Any) -> float:
        """Trainer does not know where a stream without a length ends, so its last step reaches no whole number."""
        if loader.epoch == self._step_epoch or self._job.refused or has_length(loader):
            return self.epochs_done()
        return self._step_epoch + self._step_batches / self.batches_per_epoch

    def begin_step(self, args: Any, state: Any, control: Any) -> Any:
        """Run ``on_step_begin`` ahead of Trainer's call, which comes when the generators are seeded for a batch."""
        self._has_begun_step = False
        control = self.on_step_begin(args, state, control)
        self._has_begun_step = True
        return control

    def call_event(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        """Run the callbacks for ``event``, and return Trainer's control."""
        if event == "on_step_begin" and self._has_begun_step:
            return control
        # Only a step's first accumulation has this event, so what it draws must not change that accumulation's dropout.
        with generators_kept() if event == "on_substep_end" and self._has_begun_step else nullcontext():
            return self._dispatch(event, args, state, control, **kwargs)

    def _dispatch(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        job = self._job
        manager = self._job.manager
        if event == "on_prediction_step":
            evaluations_of(manager).between_batches()
        elif event == "on_save":
            self.saved_step = state.global_step
        elif event in ("on_step_end", "on_epoch_end"):
            self.has_ended_epoch = event == "on_epoch_end"
        if job.loader:
            self._count_batches(event, job.loader)
        if event == "on_step_end" and job.loader:
            state.global_step = manager.current_step()
            state.epoch = self._epochs_after_step(job.loader)
        state.is_world_process_zero = self._role.is_writer
        if job.refused and event in ("on_step_end", "on_epoch_end"):
            control.should_epoch_stop = True
            return control
        reporters = [callback for callback in self.callbacks if _reports(type(callback))]
        others = [callback for callback in self.callbacks if not _reports(type(callback))]
        # Any group may become the writer later, so all of them set their callbacks up and close them.
        is_set_up = event in ("on_init_end", "on_train_begin", "on_train_end")
        with nullcontext() if is_set_up else self._role.asked_by(type(args)):
            control = self._call(others, event, args, state, control, **kwargs)
        if event == "on_train_begin":
            attributes_of(manager.state).training_begins(after_set_up=True)
            self._training = True  # Loggers start at the writer's first event after the groups have met.
        elif event == "on_train_end":
            self._training = False
            if self._reporting:
                last = copy.copy(state)
                last.is_world_process_zero = True
                self._call(reporters, event, args, last, control, **kwargs)
        elif self._role.is_writer and (manager.started or not self._training):
            if self._training and not self._reporting:
                self._reporting = True
                self._call(reporters, "on_train_begin", args, state, control)
            control = self._call(reporters, event, args, state, control, **kwargs)
        if self._training:
            done = state.global_step >= state.max_steps
            if control.should_training_stop and not done and not job.stopping:
                job.request_stop()
            control.should_training_stop = (done or job.stopping) and not manager.in_step
            control.should_evaluate &= job.holds_state
        return control

    def _call(self, callbacks: list[Any], event: str, *args: Any, **kwargs: Any) -> Any:
        part = copy.copy(self)
        part.callbacks = callbacks
        return CallbackHandler.call_event(part, event, *args, **kwargs)


@functools.cache
def _reports(callback: type) -> bool:
    """Return whether this class is a progress bar or one of the ``report_to`` loggers."""
    return issubclass(callback, transformers.ProgressCallback | transformers.PrinterCallback) or any(
        kind.__module__.startswith(("transformers.integrations", "transformers.utils.notebook"))
        for kind in callback.__mro__
    )
