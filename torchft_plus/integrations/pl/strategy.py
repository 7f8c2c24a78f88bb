"""What the strategies for Lightning's ``Trainer`` have in common: the set-up, the step and the writer's role."""

from __future__ import annotations

import math
import os
import signal
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch

from torchft_plus.core.config.batch import BatchMode
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.job.exits.exits import evaluations_of
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.state.model.registry import attributes_of
from torchft_plus.integrations.common import one_turn_code
from torchft_plus.integrations.common.framework_steps import FrameworkLoader
from torchft_plus.integrations.common.job import INTERRUPTED, Job, TrainerHooks
from torchft_plus.integrations.common.public_sizes import SIZES
from torchft_plus.integrations.common.support import check_version, refuse
from torchft_plus.integrations.pl import interruption
from torchft_plus.integrations.pl.checkpoint_hooks import CheckpointHooks
from torchft_plus.integrations.pl.checkpoints import Checkpointing, refuse_unsafe_path
from torchft_plus.integrations.pl.file_names import FileNames, leave_names_to_strategy
from torchft_plus.integrations.pl.loaders import VirtualLoaders
from torchft_plus.integrations.pl.log_versions import share_versions
from torchft_plus.integrations.pl.logs import continue_csv
from torchft_plus.integrations.pl.manual import BatchLoader, ManualLoop
from torchft_plus.integrations.pl.package import Launcher, Package, environment_of_group
from torchft_plus.integrations.pl.plateau import Monitors
from torchft_plus.integrations.pl.progress import TrainingLoader
from torchft_plus.integrations.pl.steps import (
    LightningSteps,
    blocker_in,
    can_split_turns,
    takes_iterator,
)
from torchft_plus.scripting.loaders.step_loader import services_of
from torchft_plus.scripting.torchft_api.manager import GracefulExit, Manager
from torchft_plus.scripting.watch.stock_size import ONE_GROUP, stock_groups

_LAST_SAVED = "_last_checkpoint_saved"
"""An attribute of ``ModelCheckpoint`` that its ``state_dict`` omits, so we send it to a restarted group ourselves.

If it stayed empty, that group would overwrite ``last.ckpt`` after training.
"""
_AVERAGE = "Keep the average in a callback of your own that has a state_dict"
_UNSUPPORTED_CALLBACKS = {
    "BaseFinetuning": "Train each stage as a run of its own",
    "BatchSizeFinder": "Find the batch size in a run without this strategy",
    "GradientAccumulationScheduler": "Set accumulate_grad_batches",
    "LearningRateFinder": "Find the learning rate in a run without this strategy",
    "ModelPruning": "Prune before or after training",
    "OnExceptionCheckpoint": "Remove it: a failed group gets the state from the others",
    "StochasticWeightAveraging": _AVERAGE,
    "WeightAveraging": _AVERAGE,
}
"""These callbacks change weights or steps outside the optimizer, or save in the middle of a step."""
_INSTEAD = {
    "a second call of fit()": "Start each training as a run of its own",
    "manual optimization with dataloader_iter": "Let training_step take a batch",
    "sync_batchnorm": f"It would cover only one group. Turn it off, or {ONE_GROUP}",
    "overfit_batches": "Train on a Subset of the data",
    "reload_dataloaders_every_n_epochs": "Change the dataset in on_train_epoch_start",
    "a time as val_check_interval": "Pass a number of batches",
    "limit_train_batches=0": "Call validate() in place of fit()",
    "a model without an optimizer": "Return one from configure_optimizers",
    "several training DataLoaders": "Return one loader whose dataset combines them",
    "a training_step that returns None": "Return the loss times 0 to skip a batch",
}


class FaultTolerant(Checkpointing):
    """A mixin that makes a Lightning strategy fault tolerant. List it before that strategy, and wrap the model in the subclass."""

    _package: Package

    def __init__(
        self, manager: Manager | None, batch: BatchMode | None, split_turns: bool, **kwargs: Any
    ) -> None:
        check_version(self._package.name)
        require(Feature.LIGHTNING, self._package.name)
        self._batch: BatchMode | None = batch
        self._virtual: VirtualLoaders | None = None
        self._wants_split = split_turns
        self._splits_turns = False
        """Whether several groups may work on one virtual rank's micro-batches. It is decided when training starts."""
        self._constant_steps: LightningSteps | None = None
        """None unless the batch is constant."""
        self._manual: ManualLoop | None = None
        self._is_set_up = False
        """Whether the ``setup`` hooks of the current ``fit``, ``validate`` or ``test`` have run."""
        super().__init__(**kwargs)
        if environment := environment_of_group(self._package, manager, kwargs):
            self.cluster_environment = environment
        self._given_manager = manager
        self._file_names = FileNames()
        self._job: Any = None
        self._loader: TrainingLoader | None = None
        self._writing = self._has_logged = False
        self._trusts_stop = False
        """Whether this group was in sync before the running step.

        If it was still catching up, a callback may have set ``should_stop`` because of outdated weights, so that is ignored.
        """

    @property
    def manager(self) -> Manager:
        """This rank's Manager. It exists once ``fit`` has started."""
        return self._job.manager

    @property
    def is_global_zero(self) -> bool:
        """Whether this process is the job's writer. The role moves when its group dies."""
        return super().is_global_zero if self._job is None else self.manager.is_writer()

    @property
    def global_rank(self) -> int:
        """The rank within this group.

        In ``train_dataloader()`` it is the virtual rank whose loader is built. Under ``--patch-trainers``, within a
        micro-batch it is that micro-batch's.
        """
        place = self._virtual and self._virtual.place
        if place:
            return place.rank()
        return SIZES.rank(super().global_rank) if self._shows_job else super().global_rank

    @property
    def world_size(self) -> int:
        """The size of this group. In ``train_dataloader()``, and under ``--patch-trainers``, that of the job."""
        place = self._virtual and self._virtual.place
        if place:
            return place.world_size()
        return SIZES.size(super().world_size) if self._shows_job else super().world_size

    @property
    def _shows_job(self) -> bool:
        """Whether the script sees the world size of the whole job, instead of this group's.

        That is never so during an evaluation, because each group evaluates all the data by itself.
        """
        if not SIZES.is_enabled:
            return False
        return not self._is_set_up or self._trainer.state.stage in (None, "train")

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """The arguments of the sampler that Lightning adds."""
        if self._virtual and self._virtual.place:
            return {"num_replicas": self.world_size, "rank": self.global_rank}
        return super().distributed_sampler_kwargs

    @property
    def _trainer(self) -> Any:
        return self.lightning_module.trainer

    @property
    def _fitting(self) -> bool:
        return self._trainer.state.fn == "fit"

    def _callbacks(self, *names: str) -> list[Any]:
        kinds = tuple(self._package.pytorch(f"callbacks.{name}") for name in names)
        return [callback for callback in self._trainer.callbacks if isinstance(callback, kinds)]

    def _loggers(self, *names: str) -> list[Any]:
        kinds = tuple(self._package.pytorch(f"loggers.{name}") for name in names)
        return [logger for logger in self._trainer.loggers if isinstance(logger, kinds)]

    # --- set-up ---

    def _configure_launcher(self) -> None:
        super()._configure_launcher()
        self._launcher = Launcher(self._launcher, self._launch)

    def _launch(self, run: Callable[[], Any], function: Any, trainer: Any) -> Any:
        """Intercept how Lightning loads checkpoints and prepares data, and then ``run``. A strategy has no hooks for these."""
        if isinstance(self.checkpoint_io, self._package.pytorch("plugins.io.AsyncCheckpointIO")):
            require(Feature.ASYNC_CHECKPOINTS, self._package.name)
        self._virtual = VirtualLoaders(trainer, lambda: self._job.storage.within_group())
        self._is_set_up = False
        checkpoints = trainer._checkpoint_connector
        data = trainer._data_connector
        checkpoints._select_ckpt_path = partial(
            self._select, type(checkpoints)._select_ckpt_path, checkpoints
        )
        for name, around in (
            ("resume_start", self._resume),
            ("restore_model", self._restore_model),
            ("restore_optimizers_and_schedulers", self._restore_optimizers),
        ):
            setattr(
                checkpoints, name, partial(around, partial(getattr(type(checkpoints), name), checkpoints))
            )
        data.prepare_data = partial(self._prepare_data, partial(type(data).prepare_data, data))
        return run()

    def _prepare_data(self, prepare: Callable[[], None]) -> None:
        """Run ``prepare_data`` in the writer group, and then in the other groups if ``prepare_data_per_node`` is set."""
        sources = (self._trainer.datamodule, self.lightning_module)
        sources = [
            source
            for source in sources
            if source is not None and self._package.is_overridden("prepare_data", source)
        ]
        if not sources:
            return
        first = self.manager.is_writer_group()
        if first:
            prepare()
        self._job.barrier()
        if not first and any(source.prepare_data_per_node for source in sources):
            prepare()

    def setup_environment(self) -> None:
        if self._fitting:
            self._check_settings()
            for saver in self._savers:
                refuse_unsafe_path(saver.dirpath or "")
        super().setup_environment()
        if self._job is None:
            hooks = TrainerHooks(
                self._save_last,
                self._get_decisions,
                self._set_decisions,
                self._undo_step,
                lambda: bool(self._savers),
            )
            self._job = Job(self._given_manager, hooks)
            # Later, Lightning fills in the dirpaths that the script has left out, with names that differ between groups.
            self._job.services.peers.checkpoint_folders = [
                str(one.dirpath) for one in self._savers if one.dirpath
            ]
            self._on_sigterm = signal.getsignal(signal.SIGTERM)
            share_versions(self._loggers("CSVLogger", "TensorBoardLogger"), self._job, self._continues)
            leave_names_to_strategy(self._package.pytorch("callbacks.ModelCheckpoint"))
        # Before the first step, a restarted group cannot know whether another one is writing.
        self._set_writing(not self._fitting and self.is_global_zero)

    def setup(self, trainer: Any) -> None:
        super().setup(trainer)
        self._is_set_up = True

    def _check_settings(self) -> None:
        trainer = self._trainer
        module = self.lightning_module
        limit = self._trainer.limit_train_batches
        kinds = {kind.__name__ for callback in trainer.callbacks for kind in type(callback).__mro__}
        refuse(
            {
                "a second call of fit()": self._job and self._job.models,
                "manual optimization with dataloader_iter": not module.automatic_optimization
                and takes_iterator(module),
                "sync_batchnorm": self._layer_sync and stock_groups() > 1,
                "overfit_batches": trainer.overfit_batches,
                "reload_dataloaders_every_n_epochs": trainer.reload_dataloaders_every_n_epochs,
                "a time as val_check_interval": trainer._val_check_time_interval,
                "limit_train_batches=0": not limit,
            }
            | dict.fromkeys(sorted(kinds & _UNSUPPORTED_CALLBACKS.keys()), True),
            _INSTEAD | _UNSUPPORTED_CALLBACKS,
        )

    def setup_optimizers(self, trainer: Any) -> None:
        super().setup_optimizers(trainer)
        refuse(
            {"a model without an optimizer": type(self.optimizers[0]).__name__ == "_MockOptimizer"}, _INSTEAD
        )
        self._wrappers = [self._job.wrap_optimizer(optimizer) for optimizer in self.optimizers]

    def process_dataloader(self, dataloader: Any) -> Any:
        trainer = self._trainer
        if not trainer.training:
            return dataloader
        refuse({"several training DataLoaders": self._loader is not None}, _INSTEAD)
        self._has_workers = bool(getattr(dataloader, "num_workers", 0))
        is_automatic = self.lightning_module.automatic_optimization
        assert self._virtual is not None
        build = self._virtual.function(dataloader, self._job)
        refuse(
            {
                "training data that is split by rank outside train_dataloader()": build is None
                and SIZES.may_have_split
            },
            f"Split it there by trainer.global_rank and trainer.world_size, or {ONE_GROUP}",
        )
        loader = self._job.wrap_loader(
            dataloader,
            build,
            accumulate=trainer.accumulate_grad_batches,
            random_seed=int(os.environ.get("PL_GLOBAL_SEED", "0")),
            batch=self._batch,
            default_batch="constant" if is_automatic else "wait",
            of_group=self._virtual.of_group,
            blocker=blocker_in(self.lightning_module),
            likely_blocker=one_turn_code.in_lightning(self.lightning_module, trainer.callbacks),
            # The answer depends on the optimizer, which may not exist yet: configure_optimizers builds the loader if it
            # reads estimated_stepping_batches.
            splits_turns=lambda: self._splits_turns,
            kind=FrameworkLoader if is_automatic else BatchLoader,
        )
        refuse(
            {'manual optimization with batch="elastic"': not is_automatic and loader.batch == "elastic"},
            'Use batch="wait"',
        )
        if trainer.ckpt_path is None:
            services_of(loader).data.begin_early()
        if isinstance(loader, BatchLoader):
            self._loader = self._manual = ManualLoop(trainer, self._job, loader)
            return self._loader
        if loader.batch == "constant":
            self._constant_steps = LightningSteps(trainer, self._job)
        self._loader = TrainingLoader(trainer, self._job, loader, self._constant_steps)
        return self._loader

    def on_train_start(self) -> None:
        trainer = self._trainer
        job = self._job
        loader = self._loader
        assert loader is not None
        self._splits_turns = (
            self._wants_split and self._constant_steps is not None and can_split_turns(trainer)
        )
        batches = trainer.num_training_batches
        accumulate = trainer.accumulate_grad_batches
        length = self._package.fabric("utilities.data.sized_len")(loader)
        is_cut = batches < (length or math.inf) and batches % accumulate
        refuse(
            {"a limit_train_batches that is no multiple of accumulate_grad_batches": is_cut},
            "Round it to one",
        )
        job.agree_on_end(
            max_steps=trainer.max_steps, max_epochs=trainer.max_epochs, num_training_batches=batches
        )
        if self._on_sigterm is not None:
            signal.signal(signal.SIGTERM, self._on_sigterm)  # Lightning's handler would not leave gracefully.
        job.watch_unchanged_script()
        # With manual optimization each backward is a step, and only the script knows how many a batch has.
        steps = trainer.estimated_stepping_batches if self._manual is None else math.inf
        job.announce(steps, job.loader.batch_size)
        # A checkpoint's own folder may have a version number, which a restarted group would count up.
        job.services.peers.output_folder = trainer.default_root_dir
        for saver in self._savers:
            job.folders.add(saver, "dirpath")
        if job.services.settings.group_rank == 0:
            self._file_names.training_begins([str(saver.dirpath) for saver in self._savers])
        self._send_checkpointed_state()
        attributes_of(job.manager.state).training_begins(after_set_up=True)
        self._min_steps = trainer.min_steps or 0
        # The loader knows the position, so Lightning need not work it out from a checkpoint's counters.
        fit_loop = trainer.fit_loop
        fit_loop.on_iteration_done()
        fit_loop.epoch_loop.on_iteration_done()
        fit_loop.epoch_loop.val_loop.on_iteration_done()
        for epochs in (fit_loop.epoch_progress.total, fit_loop.epoch_progress.current):
            epochs.ready = epochs.started = epochs.processed
        interrupted: dict[str, Any] | None = (self._resumed or {}).get(INTERRUPTED)
        if interrupted is not None:
            self._closed_epochs += interrupted["ends_epoch"]
        if self._manual is not None:
            self._manual.start(self._resumed, self._closed_epochs)
        else:
            self._monitors = Monitors(trainer, job)
            self._monitors.resume(self._resumed, interrupted or self._note_unfinished())
        self._resumed = None
        loader.locate()
        self._set_writing(self.is_global_zero)
        self._defer_stop()
        self._repeat_validation(interrupted)
        interruption.make_interruptible(trainer, job)

    def _note_unfinished(self) -> dict[str, Any] | None:
        """If the loaded checkpoint lacks a validation or an epoch's end, have it repeated, and return its place."""
        assert self._loader is not None
        if self._unfinished is None or self._resumed is None:
            return None
        has_all_batches = self._loader.epoch > self._closed_epochs
        place = interruption.place_of(self._trainer, self._unfinished, self._resumed, has_all_batches)
        if place is not None:
            self._job.note_interrupted(place)
        return place

    def _repeat_validation(self, of_checkpoint: dict[str, Any] | None) -> None:
        """If the state lacks a validation or an epoch's end, and the job has taken no step since, run that now."""
        assert self._loader is not None
        place = self._job.take_interrupted()
        if self._manual is not None:  # A manual loop has already taken a step, in order to join.
            place = None if self._manual.repeats_batch else of_checkpoint
        if place is not None and place["global_step"] == self._trainer.global_step:
            self._set_writing(self.is_global_zero)
            interruption.repeat(self._trainer, self._job, place)
            self._loader.locate()

    def on_exception(self, exception: BaseException) -> None:
        """Save before leaving, if the group has left or failed within a step."""
        if isinstance(exception, GracefulExit) and self._job is not None:
            self._undo_step()
            self._job.leave(exception)
        elif self._job is not None:
            self._job.raised(exception)
        SIZES.explain(exception)
        super().on_exception(exception)

    def _undo_step(self) -> None:
        if self._constant_steps is not None:
            self._constant_steps.undo_unfinished_step()

    def _send_checkpointed_state(self) -> None:
        """Send a restarted group what a checkpoint would restore of the callbacks, the data module and the module."""
        trainer = self._trainer
        apart = self._deciders() + self._callbacks("Timer")
        owners = [callback for callback in trainer.callbacks if callback not in apart]
        for owner in (*owners, trainer.datamodule):
            if owner is not None and self._package.is_overridden("state_dict", owner):
                self._job.send_state(
                    owner,
                    lambda stateful: stateful.state_dict(),
                    lambda stateful, state: stateful.load_state_dict(state),
                )
        hooked = any(
            self._package.is_overridden("on_load_checkpoint", candidate)
            for candidate in (*trainer.callbacks, self.lightning_module)
        )
        if hooked and self._job.autosave is not None:
            self._job.autosave.write_no_states("they would lack what on_load_checkpoint restores")
        if hooked:
            CheckpointHooks(trainer).register(self._job.services)

    # --- the step ---

    def batch_to_device(self, *args: Any, **kwargs: Any) -> Any:
        if self._loader is None or not self._trainer.training:
            return super().batch_to_device(*args, **kwargs)
        with self._job.micro_batch():
            batch = super().batch_to_device(*args, **kwargs)
        if self._constant_steps is not None:
            self._constant_steps.batch_moved(batch)
        return batch

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        assert self._loader is not None
        self._loader.batch_begins()
        if self._constant_steps is not None:
            self._constant_steps.batch_begins(batch)

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        if self._manual is not None:
            self._pass_on_stop()
            output = self._manual.training_step(
                lambda batch: self._manual_step(batch, *args[1:], **kwargs), args[0]
            )
            self._step_ended()
            return output
        run = partial(self._training_step, *args, **kwargs)
        return run() if self._constant_steps is None else self._constant_steps.training_step(run, args[0])

    def _manual_step(self, *args: Any, **kwargs: Any) -> Any:
        # Enter the context anew for each call, because autocast may cache the weights.
        with self.precision_plugin.train_step_context(), self._job.micro_batch():
            attributes = attributes_of(self.manager.state)
            attributes.forward_begins()
            output = self.lightning_module.training_step(*args, **kwargs)
            attributes.forward_ended()
            return output

    def _training_step(self, *args: Any, **kwargs: Any) -> Any:
        with self.precision_plugin.train_step_context(), self._job.micro_batch():
            output = self._forward_redirection(
                self._job.models[0], self.lightning_module, "training_step", *args, **kwargs
            )
        # Lightning's DDP refuses this too, but not in a group of one rank.
        refuse({"a training_step that returns None": output is None}, _INSTEAD)
        return output

    def block_backward_sync(self) -> AbstractContextManager[None]:
        return self._job.models[0].no_sync()

    def pre_backward(self, closure_loss: torch.Tensor) -> None:
        if self._manual is None and self._job.models[0].require_backward_grad_sync:
            self._pass_on_stop()
            if self._constant_steps is None:
                self._job.before_backward()

    def _pass_on_stop(self) -> None:
        trainer = self._trainer
        enough = trainer.global_step >= self._min_steps and trainer.current_epoch >= (trainer.min_epochs or 0)
        if trainer.should_stop and enough:
            self._job.request_stop()
        self._trusts_stop = self._job.up_to_date

    def backward(self, closure_loss: torch.Tensor, optimizer: Any, *args: Any, **kwargs: Any) -> torch.Tensor:
        if self._manual is not None:
            loss = self._manual.backward(partial(super().backward, closure_loss, optimizer, *args, **kwargs))
            self._set_writing(self.is_global_zero)
            return loss
        if self._constant_steps is None:
            share = 1 / self._trainer.accumulate_grad_batches  # Lightning has multiplied the loss by this.
            self._job.services.step.notes.add_loss(local_part(closure_loss.detach()), share)
            with self._job.micro_batch():
                return super().backward(closure_loss, optimizer, *args, **kwargs)
        precision = self.precision_plugin
        module = self.lightning_module

        def run(loss: torch.Tensor) -> torch.Tensor:
            with self._job.micro_batch():  # Activation checkpointing repeats the forward here.
                loss = precision.pre_backward(loss, module)
                precision.backward(loss, module, optimizer, *args, **kwargs)
            return loss

        self.pre_backward(closure_loss)
        closure_loss = precision.post_backward(self._constant_steps.backward(closure_loss, run), module)
        self.post_backward(closure_loss)
        return closure_loss

    def post_backward(self, closure_loss: torch.Tensor) -> None:
        if self._manual is None and self._job.models[0].require_backward_grad_sync:
            if self._constant_steps is None:
                self._job.after_backward()
            self._step_ended()

    def _step_ended(self) -> None:
        trainer = self._trainer
        job = self._job
        trainer.should_stop = job.stopping or (trainer.should_stop and self._trusts_stop)
        self._set_writing(self.is_global_zero)
        self._defer_stop()
        assert self._loader is not None
        self._loader.step_ended()

    def optimizer_step(self, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        return super().optimizer_step(optimizer if self._manual else self._wrappers[0], *args, **kwargs)

    def _defer_stop(self) -> None:
        """Keep Lightning from acting on ``should_stop`` until the groups have agreed, by raising ``min_steps``."""
        ahead = sys.maxsize if self._manual else self.manager.current_step() + 2
        self._trainer.fit_loop.epoch_loop.min_steps = (
            None if self._job.stopping else max(self._min_steps, ahead)
        )

    def on_validation_start(self) -> None:
        if self._fitting and self.manager.started:
            self._validating = self.manager.busy("validating")
            self._validating.__enter__()
            modes = self._trainer.fit_loop.epoch_loop.val_loop._module_mode.mode
            modules = self.lightning_module.named_modules()
            attributes_of(self.manager.state).modules.set_aside(
                {(module, "training"): modes[name] for name, module in modules if name in modes}
            )

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        if self._fitting:
            evaluations_of(self.manager).between_batches()
        return super().validation_step(*args, **kwargs)

    def on_validation_end(self) -> None:
        if self._fitting and self.manager.started:
            attributes_of(self.manager.state).modules.set_aside({})
            self._validating.__exit__(None, None, None)

    def on_train_end(self) -> None:
        self._job.finish()
        self._replace_missing_best()

    def teardown(self) -> None:
        self.model = self.lightning_module
        super().teardown()

    def _deciders(self) -> list[Any]:
        """Return the callbacks that decide when to stop and which checkpoints to keep."""
        return self._callbacks("EarlyStopping", "ModelCheckpoint")

    def _get_decisions(self) -> list[Any]:
        return [
            _encode(decider.state_dict()) | {_LAST_SAVED: str(getattr(decider, _LAST_SAVED, ""))}
            for decider in self._deciders()
        ]

    def _set_decisions(self, decisions: list[Any]) -> None:
        for callback, state in zip(self._deciders(), decisions, strict=True):
            decoded = _decode(state, self.root_device)
            if last_saved := decoded.pop(_LAST_SAVED, ""):
                setattr(callback, _LAST_SAVED, last_saved)
            callback.load_state_dict(decoded)

    # --- one writer ---

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Wait for the ranks of this group and, before the first step and after the last, for the whole job."""
        if self._job is not None:
            self._job.barrier()
        super().barrier(*args, **kwargs)

    # --- loggers ---

    def _set_writing(self, writing: bool) -> None:
        """Turn this process's loggers on or off. Lightning gates them by ``rank_zero_only.rank``."""
        trainer = self._trainer
        began = writing and not self._writing
        self._writing = writing
        gate = self._package.fabric("utilities.rank_zero.rank_zero_only")
        gate.rank = 0 if writing else self.global_rank or 1
        if not began:
            return
        has_stepped = self._manual is None and self.manager.last_outcome is not None
        for logger in self._loggers("CSVLogger"):
            continue_csv(logger, keep=has_stepped or trainer.global_step > 0)
        if trainer.enable_autolog_hparams and not self._has_logged:
            self._package.pytorch("loggers.utilities._log_hyperparams")(trainer)
        self._has_logged = True


def _encode(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return {"tensor": value.item(), "dtype": str(value.dtype).removeprefix("torch.")}
    return {key: _encode(item) for key, item in value.items()} if isinstance(value, dict) else value


def _decode(value: Any, device: torch.device) -> Any:
    if not isinstance(value, dict):
        return value
    if "tensor" in value:
        return torch.tensor(value["tensor"], dtype=getattr(torch, value["dtype"]), device=device)
    return {key: _decode(item, device) for key, item in value.items()}
