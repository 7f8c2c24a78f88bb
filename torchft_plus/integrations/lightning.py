"""Fault tolerance for Lightning's ``Trainer``."""

from __future__ import annotations

import csv
import math
import os
import re
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from fsspec.core import url_to_fs
from fsspec.implementations.local import LocalFileSystem
from lightning.fabric.utilities.data import sized_len
from lightning.fabric.utilities.rank_zero import rank_zero_only
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, Timer
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from lightning.pytorch.loggers.utilities import _log_hyperparams  # pyright: ignore[reportPrivateUsage]
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from lightning.pytorch.plugins.io import AsyncCheckpointIO, TorchCheckpointIO
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy
from lightning.pytorch.trainer import call
from lightning.pytorch.utilities.model_helpers import is_overridden

from torchft_plus.config.batch import BatchMode
from torchft_plus.data.function_source import LoaderFunction
from torchft_plus.data.seeding import generators_kept
from torchft_plus.data.step_loader import StepLoader
from torchft_plus.integrations.job import Job, can_be_split
from torchft_plus.integrations.lightning_loaders import VirtualLoaders
from torchft_plus.integrations.lightning_turns import Turns, doubt_about, obstacle_in
from torchft_plus.integrations.staging import local_path
from torchft_plus.integrations.storage import unchanged
from torchft_plus.integrations.support import check_version, refuse
from torchft_plus.manager.job.checkpoints import RunningSave
from torchft_plus.manager.settings import SettingsError
from torchft_plus.torchft_api.manager import Manager

_PROGRESS_KEY = "torchft_plus"
_LOG_VERSION = "torchft_plus"
_UNSUPPORTED_CALLBACKS = {
    "BaseFinetuning",
    "BatchSizeFinder",
    "GradientAccumulationScheduler",
    "LearningRateFinder",
    "ModelPruning",
    "OnExceptionCheckpoint",
    "StochasticWeightAveraging",
    "WeightAveraging",
}
"""These callbacks change weights or steps outside the optimizer, or save in the middle of a step."""

_call: Any = call
_DDPStrategy: Any = DDPStrategy
_ModelParallelStrategy: Any = ModelParallelStrategy
_Base: Any = object
"""A placeholder for the strategy class that follows the mixin in the MRO."""


class _FaultTolerant(_Base):
    """What the strategies have in common. A subclass wraps the model."""

    def __init__(self, manager: Manager | None, batch: BatchMode | None, **kwargs: Any) -> None:
        check_version("lightning")
        self._batch: BatchMode | None = batch
        self._virtual: VirtualLoaders | None = None
        self._turns: Turns | None = None
        """None unless the batch is constant."""
        super().__init__(**kwargs)
        # Under SLURM, Lightning would count the ranks of all groups.
        self.cluster_environment = kwargs.get("cluster_environment") or TorchElasticEnvironment()
        self._given_manager = manager
        self._job: Any = None
        self._loader: _TrainingLoader | None = None
        self._writing = self._has_logged = False
        self._trusts_stop = False
        """This group held the state before the running step, so its ``should_stop`` follows from the run's weights."""
        self._wants_last = False
        """``fit`` was called with ``ckpt_path="last"``."""
        self._last_written = False
        """Whether this group has written the last checkpoint that was due. Otherwise no older one is removed."""
        self._upload: Future[Any] | None = None
        """The last write of an ``AsyncCheckpointIO``."""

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
        """The rank within this group. In ``train_dataloader()`` it is the virtual rank whose loader is built."""
        place = self._virtual and self._virtual.place
        return place.rank() if place else super().global_rank

    @property
    def world_size(self) -> int:
        """The size of this group. In ``train_dataloader()`` it is the number of virtual ranks."""
        place = self._virtual and self._virtual.place
        return place.world_size() if place else super().world_size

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

    # --- set-up ---

    def _configure_launcher(self) -> None:
        super()._configure_launcher()
        self._launcher = _Launcher(self._launcher, self._connect_trainer)

    def _connect_trainer(self, trainer: Any) -> None:
        """Take over the choice of the checkpoint and the requests for data, which strategies have no hooks for."""
        self._virtual = VirtualLoaders(trainer, lambda: self._job.storage.within_group())
        checkpoints, data = trainer._checkpoint_connector, trainer._data_connector
        checkpoints._select_ckpt_path = partial(
            self._select, type(checkpoints)._select_ckpt_path, checkpoints
        )
        checkpoints.resume_start = partial(self._resume, partial(type(checkpoints).resume_start, checkpoints))
        data.prepare_data = partial(self._prepare_data, partial(type(data).prepare_data, data))

    def _prepare_data(self, prepare: Callable[[], None]) -> None:
        """Let the writer group go first. The others repeat its work only if that is meant for each node."""
        sources = (self._trainer.datamodule, self.lightning_module)
        sources = [one for one in sources if one is not None and is_overridden("prepare_data", one)]
        if not sources:
            return
        first = self.manager.is_writer_group()
        if first:
            prepare()
        self._job.barrier()
        if not first and any(one.prepare_data_per_node for one in sources):
            prepare()

    def setup_environment(self) -> None:
        trainer = self._trainer
        if self._fitting:
            self._check_settings()
            for saver in self._savers:
                _refuse_mangled_url(saver.dirpath or "")
        super().setup_environment()
        if self._job is None:
            self._job = Job(self._given_manager)
            self._on_sigterm = signal.getsignal(signal.SIGTERM)
            # Names that depend on which files exist would differ between the groups.
            for logger in trainer.loggers:
                if isinstance(logger, CSVLogger | TensorBoardLogger) and vars(logger)["_version"] is None:
                    vars(logger)["_version"] = _LOG_VERSION
            for callback in trainer.checkpoint_callbacks:
                callback._enable_version_counter = False
        # Before the first step, a restarted group cannot know whether another one is writing.
        self._set_writing(not self._fitting and self.is_global_zero)

    def _check_settings(self) -> None:
        trainer, limit = self._trainer, self._trainer.limit_train_batches
        kinds = {kind.__name__ for one in trainer.callbacks for kind in type(one).__mro__}
        refuse(
            {
                "a second call of fit()": self._job and self._job.models,
                "automatic_optimization=False": not self.lightning_module.automatic_optimization,
                "sync_batchnorm": self._layer_sync,
                "overfit_batches": trainer.overfit_batches,
                "reload_dataloaders_every_n_epochs": trainer.reload_dataloaders_every_n_epochs,
                "a time as val_check_interval": trainer._val_check_time_interval,
                "limit_train_batches=0": not limit,
            }
            | dict.fromkeys(sorted(kinds & _UNSUPPORTED_CALLBACKS), True)
        )

    def setup_optimizers(self, trainer: Any) -> None:
        super().setup_optimizers(trainer)
        refuse({"a model without an optimizer": type(self.optimizers[0]).__name__ == "_MockOptimizer"})
        self._optimizer = self._job.wrap_optimizer(self.optimizers[0])

    def process_dataloader(self, dataloader: Any) -> Any:
        trainer = self._trainer
        if not trainer.training:
            return dataloader
        refuse({"several training DataLoaders": self._loader is not None})
        loader = self._job.wrap_loader(
            dataloader,
            self._loader_function(dataloader),
            accumulate=trainer.accumulate_grad_batches,
            random_seed=int(os.environ.get("PL_GLOBAL_SEED", "0")),
            batch=self._batch,
            default_batch="constant",
            obstacle=obstacle_in(self.lightning_module),
            doubt=doubt_about(self.lightning_module),
            sets_dataset_epoch=False,
        )
        if loader.batch == "constant":
            self._turns = Turns(trainer, self._job.storage.warn)
        self._loader = _TrainingLoader(trainer, self._job, loader, self._turns)
        return self._loader

    def _loader_function(self, dataloader: Any) -> LoaderFunction | None:
        """Return None for a map-style loader that cannot be built for each rank. Its whole dataset is split instead."""
        assert self._virtual is not None
        try:
            with generators_kept():
                self._virtual.build(0, self.manager.data_world_size())
        except Exception as error:
            if not can_be_split(dataloader):
                raise
            self._job.storage.warn(
                f"the training data is split as by DistributedSampler, which may differ from Lightning's DDP: {error}"
            )
            return None
        return self._virtual.build

    def on_train_start(self) -> None:
        trainer, job, loader = self._trainer, self._job, self._loader
        assert loader is not None
        batches, accumulate = trainer.num_training_batches, trainer.accumulate_grad_batches
        is_cut = batches < (sized_len(loader) or math.inf) and batches % accumulate
        refuse({"a limit_train_batches that is no multiple of accumulate_grad_batches": is_cut})
        if self._on_sigterm is not None:
            signal.signal(signal.SIGTERM, self._on_sigterm)  # Lightning's handler would not leave gracefully.
        job.share_decisions(self._get_decisions, self._set_decisions)
        job.save_on_stop = self._save_last
        self._send_checkpointed_state()
        self._min_steps = trainer.min_steps or 0
        # The loader knows the position, so Lightning need not work it out from a checkpoint's counters.
        fit_loop = trainer.fit_loop
        fit_loop.on_iteration_done()
        fit_loop.epoch_loop.on_iteration_done()
        fit_loop.epoch_loop.val_loop.on_iteration_done()
        for epochs in (fit_loop.epoch_progress.total, fit_loop.epoch_progress.current):
            epochs.ready = epochs.started = epochs.processed
        loader.locate()
        self._set_writing(self.is_global_zero)
        self._defer_stop()

    def _send_checkpointed_state(self) -> None:
        """Send the state of callbacks and the data module to a restarted group, as a checkpoint would restore it."""
        trainer, deciders = self._trainer, self._deciders()
        owners = [one for one in trainer.callbacks if one not in deciders and not isinstance(one, Timer)]
        for owner in (*owners, trainer.datamodule):
            if owner is not None and is_overridden("state_dict", owner):
                self._job.send_state(
                    owner, lambda one: one.state_dict(), lambda one, state: one.load_state_dict(state)
                )
        hooked = [one for one in (*owners, self.lightning_module) if is_overridden("on_load_checkpoint", one)]
        if hooked and self.manager.data_rank() == 0:
            self._job.storage.warn(
                f"what on_load_checkpoint of {', '.join(type(one).__name__ for one in hooked)} restores does not reach a "
                "restarted group: if it changes in training, keep it in a callback's state_dict, or register it"
            )

    # --- the step ---

    def batch_to_device(self, *args: Any, **kwargs: Any) -> Any:
        batch = super().batch_to_device(*args, **kwargs)
        if self._turns is not None and self._trainer.training:
            self._turns.batch_moved(batch)
        return batch

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        assert self._loader is not None
        self._loader.batch_begins()
        if self._turns is not None:
            self._turns.batch_begins(batch)

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        run = partial(self._training_step, *args, **kwargs)
        return run() if self._turns is None else self._turns.training_step(run, args[0])

    def _training_step(self, *args: Any, **kwargs: Any) -> Any:
        with self.precision_plugin.train_step_context():
            output = self._forward_redirection(
                self._job.models[0], self.lightning_module, "training_step", *args, **kwargs
            )
        # Lightning's DDP refuses this too, but not in a group of one rank.
        refuse({"a training_step that returns None": output is None})
        return output

    def block_backward_sync(self) -> AbstractContextManager[None]:
        return self._job.models[0].no_sync()

    def pre_backward(self, closure_loss: torch.Tensor) -> None:
        trainer = self._trainer
        if not self._job.models[0].require_backward_grad_sync:
            return
        enough = trainer.global_step >= self._min_steps and trainer.current_epoch >= (trainer.min_epochs or 0)
        if trainer.should_stop and enough:
            self._job.request_stop()
        self._trusts_stop = self._job.up_to_date
        if self._turns is None:
            self._job.before_backward()

    def backward(self, closure_loss: torch.Tensor, optimizer: Any, *args: Any, **kwargs: Any) -> torch.Tensor:
        if self._turns is None:
            return super().backward(closure_loss, optimizer, *args, **kwargs)
        precision, module = self.precision_plugin, self.lightning_module

        def run(loss: torch.Tensor) -> torch.Tensor:
            loss = precision.pre_backward(loss, module)
            precision.backward(loss, module, optimizer, *args, **kwargs)
            return loss

        self.pre_backward(closure_loss)
        closure_loss = precision.post_backward(self._turns.backward(closure_loss, run), module)
        self.post_backward(closure_loss)
        return closure_loss

    def post_backward(self, closure_loss: torch.Tensor) -> None:
        trainer, job = self._trainer, self._job
        if not job.models[0].require_backward_grad_sync:
            return
        if self._turns is None:
            job.after_backward()
        trainer.should_stop = job.stopping or (trainer.should_stop and self._trusts_stop)
        self._set_writing(self.is_global_zero)
        self._defer_stop()
        assert self._loader is not None
        self._loader.step_ended()

    def optimizer_step(self, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        return super().optimizer_step(self._optimizer, *args, **kwargs)

    def _defer_stop(self) -> None:
        """Keep Lightning from acting on ``should_stop`` until the groups have agreed, by raising ``min_steps``."""
        steps = None if self._job.stopping else max(self._min_steps, self.manager.current_step() + 2)
        self._trainer.fit_loop.epoch_loop.min_steps = steps

    def on_validation_start(self) -> None:
        if self._fitting and self.manager.started:
            self._validating = self.manager.busy("validating")
            self._validating.__enter__()

    def on_validation_end(self) -> None:
        if self._fitting and self.manager.started:
            self._validating.__exit__(None, None, None)

    def on_train_end(self) -> None:
        self._job.finish()

    def teardown(self) -> None:
        self.model = self.lightning_module
        super().teardown()

    def _deciders(self) -> list[Any]:
        return [one for one in self._trainer.callbacks if isinstance(one, EarlyStopping | ModelCheckpoint)]

    def _get_decisions(self) -> list[Any]:
        return [_encode(one.state_dict()) for one in self._deciders()]

    def _set_decisions(self, decisions: list[Any]) -> None:
        for callback, state in zip(self._deciders(), decisions, strict=True):
            callback.load_state_dict(_decode(state, self.root_device))

    # --- one writer ---

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Wait for the ranks of this group and, before the first step and after the last, for the whole job."""
        if self._job is not None:
            self._job.barrier()
        super().barrier(*args, **kwargs)

    # --- saving ---

    @property
    def _savers(self) -> list[Any]:
        return [one for one in self._trainer.callbacks if isinstance(one, ModelCheckpoint)]

    @property
    def _is_over(self) -> bool:
        job, loader = self._job, self._loader
        return (
            job.finished or job.stopping or (loader is not None and job.manager.started and loader.is_over())
        )

    def save_checkpoint(self, checkpoint: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Save if this is the writer group. After the last step the others wait, and one takes over if it fails."""
        self._save_to(checkpoint, *args, **kwargs)

    def _save_to(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        storage, write_files = self._job.storage, super().save_checkpoint
        _refuse_mangled_url(filepath)
        path = self._path_to_stage(filepath)
        staging = path and storage.staging(path)

        def write(save: RunningSave) -> None:
            save.resumable = "optimizer_states" in checkpoint
            content = checkpoint | {_PROGRESS_KEY: save.progress}
            if staging is None:
                write_files(content, filepath, storage_options)
                if save.is_writer and isinstance(io := self.checkpoint_io, AsyncCheckpointIO):
                    save.background = self._upload = _after_uploads(io, partial(_raise_error_of, io))
                return
            hidden = Path(self._job.services.exchange(str(staging.path))[0])
            with storage.together():
                write_files(content, str(hidden), storage_options)
            if save.is_writer:
                staging.commit(hidden)

        name, last = str(filepath), self._is_over
        for index, saver in enumerate(self._savers):
            # A file's name, and whether it is among the best, may depend on a group's own training metrics.
            if filepath == saver.last_model_path:
                name = f"last checkpoint {index}"
            elif filepath == saver.best_model_path or filepath in saver.best_k_models:
                name, last = f"checkpoint {index}", None if last and saver.monitor else last
        self._last_written = storage.save(name, write, last, discard=staging and staging.discard)

    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove a checkpoint that a newer one has replaced, unless that could not be written."""
        if not (self._last_written and self.is_global_zero):
            return
        remove, upload = partial(super().remove_checkpoint, filepath), self._upload
        if upload is not None:
            _after_uploads(self.checkpoint_io, lambda: upload.exception() or remove())
        elif (path := self._path_to_stage(filepath)) is not None and path.is_dir():
            self._job.storage.staging(path).delete(path)
        else:
            try:
                remove()
            except OSError as error:
                self._job.storage.warn(f"the old checkpoint {filepath} could not be removed ({error})")

    def _path_to_stage(self, filepath: Any) -> Path | None:
        """Return the local path to write beside, or None for object storage and for a plugin's own files."""
        filesystem, path = url_to_fs(str(filepath))
        is_plain = isinstance(filesystem, LocalFileSystem) and type(self.checkpoint_io) is TorchCheckpointIO
        return Path(path) if is_plain else None

    def _save_last(self) -> None:
        if (callback := self._trainer.checkpoint_callback) is not None:
            self._trainer.save_checkpoint(callback.format_checkpoint_name({}, callback.CHECKPOINT_NAME_LAST))

    # --- loading ---

    def _select(self, select: Any, connector: Any, stage: Any, path: Any, *args: Any, **kwargs: Any) -> Any:
        self._wants_last = stage == "fit" and path == "last"
        return None if self._wants_last else select(connector, stage, path, *args, **kwargs)

    def _resume(self, start: Callable[..., None], path: Any = None, *args: Any, **kwargs: Any) -> None:
        """Load the named checkpoint or the newest intact one, or else rely on the other groups."""
        connector, storage = self._trainer._checkpoint_connector, self._job.storage
        if not self._fitting or not (path or self._wants_last):
            with storage.within_group():
                start(path, *args, **kwargs)
            return

        def load(candidate: str) -> None:
            with unchanged(Path(candidate), "meta.pt"):  # A sharded checkpoint is a folder.
                start(candidate, *args, **kwargs)
            if _PROGRESS_KEY not in connector._loaded_checkpoint:
                raise SettingsError(
                    f"the checkpoint {candidate} was not written by torchft_plus, so it has no data position: load its "
                    "weights with load_from_checkpoint, and call fit() without ckpt_path"
                )

        savers = self._savers
        folder = Path(savers[0].dirpath or "") if savers and not path else None
        chosen = storage.resume(lambda: [path] if path else _last_checkpoints(savers), load, folder)
        if chosen is None:
            connector._ckpt_path, connector._loaded_checkpoint = None, {}
            if not (storage.from_peers or any(one.save_last for one in savers)):
                storage.warn(
                    'ckpt_path is "last", but no ModelCheckpoint has save_last, so training starts from step 0'
                )
        else:
            self._job.load_progress(connector._loaded_checkpoint[_PROGRESS_KEY])

    # --- loggers ---

    def _set_writing(self, writing: bool) -> None:
        """Turn this process's loggers on or off. Lightning gates them by ``rank_zero_only.rank``."""
        trainer, began, self._writing = self._trainer, writing and not self._writing, writing
        rank_zero_only.rank = 0 if writing else self.global_rank or 1  # pyright: ignore[reportFunctionMemberAccess]
        if not began:
            return
        for logger in trainer.loggers:
            if isinstance(logger, CSVLogger):
                _open_csv(logger, keep=self.manager.last_outcome is not None or trainer.global_step > 0)
        if trainer.enable_autolog_hparams and not self._has_logged:
            _log_hyperparams(trainer)
        self._has_logged = True


class FaultTolerantStrategy(_FaultTolerant, _DDPStrategy):
    """A fault-tolerant replacement for Lightning's ``DDPStrategy``.

    ``devices`` and ``num_nodes`` of the ``Trainer`` describe one group.

    Example::

        trainer = lightning.Trainer(strategy=FaultTolerantStrategy(), max_epochs=3)

    Args:
        manager: this rank's Manager. Default: one that is configured by the environment.
        batch: what happens to the batches of a group that is down. Default: ``fault_tolerance.batch`` of the run file,
            else "constant", with which the other groups compute them.
        kwargs: passed to ``DDPStrategy``.

    Raises:
        SettingsError: a setting is not supported. The message names it. Most are checked when ``fit`` starts.
    """

    def __init__(
        self, manager: Manager | None = None, *, batch: BatchMode | None = None, **kwargs: Any
    ) -> None:
        names = ("ddp_comm_hook", "ddp_comm_state", "ddp_comm_wrapper", "model_averaging_period")
        refuse({name: kwargs.get(name) for name in names})
        refuse({"start_method": kwargs.get("start_method", "popen") != "popen"})
        super().__init__(manager, batch, **kwargs)

    def _setup_model(self, model: Any) -> Any:
        return self._job.wrap_model(model, **self._ddp_kwargs)

    def load_optimizer_state_dict(self, checkpoint: Any) -> None:
        """Load the optimizers' state from a checkpoint, as Lightning does."""
        super().load_optimizer_state_dict(checkpoint)


class FaultTolerantModelParallelStrategy(_FaultTolerant, _ModelParallelStrategy):
    """A fault-tolerant replacement for Lightning's ``ModelParallelStrategy``, for FSDP2 within each group.

    As with Lightning's class, call ``fully_shard`` in the module's ``configure_model``. The mesh covers one group.

    Example::

        strategy = FaultTolerantModelParallelStrategy(data_parallel_size=8, tensor_parallel_size=1)
        trainer = lightning.Trainer(strategy=strategy, devices=8)

    Args:
        manager: this rank's Manager. Default: one that is configured by the environment.
        batch: as in ``FaultTolerantStrategy``.
        kwargs: passed to ``ModelParallelStrategy``. ``tensor_parallel_size`` must be 1.

    Raises:
        SettingsError: a setting is not supported. The message names it. Most are checked when ``fit`` starts.
    """

    def __init__(
        self, manager: Manager | None = None, *, batch: BatchMode | None = None, **kwargs: Any
    ) -> None:
        super().__init__(manager, batch, **kwargs)

    def setup_optimizers(self, trainer: Any) -> None:
        refuse({"tensor_parallel_size above 1 (its default is devices)": self._tensor_parallel_size != 1})
        # self.model stays unwrapped, because Lightning's checkpoints use its parameter names.
        self._job.wrap_model(self.model, sharded=True)
        for saver in self._savers:
            local_path(saver.dirpath or "", "the dirpath of ModelCheckpoint")
        super().setup_optimizers(trainer)

    def load_checkpoint(self, *args: Any, **kwargs: Any) -> Any:
        """Read a checkpoint, as Lightning does."""
        return super().load_checkpoint(*args, **kwargs)

    def optimizer_state(self, optimizer: Any) -> Any:
        # torch would step an optimizer that has no state yet, as in a group that is catching up.
        may_write = self.manager.is_writer_group() or (self._is_over and self._job.holds_state)
        return super().optimizer_state(optimizer) if may_write else {}

    def _path_to_stage(self, filepath: Any) -> Path | None:
        path = local_path(filepath, "the checkpoint's path")
        return path if self._save_distributed_checkpoint else super()._path_to_stage(path)


class _Launcher:
    """Shows the strategy its trainer before ``fit`` looks for a checkpoint. Otherwise it is Lightning's launcher, if any."""

    def __init__(self, inner: Any, on_launch: Callable[[Any], None]) -> None:
        self._inner, self._on_launch = inner, on_launch
        self.is_interactive_compatible = inner is None or inner.is_interactive_compatible

    def launch(self, function: Callable[..., Any], *args: Any, trainer: Any, **kwargs: Any) -> Any:
        self._on_launch(trainer)
        if self._inner is None:
            return function(*args, **kwargs)
        return self._inner.launch(function, *args, trainer=trainer, **kwargs)

    def kill(self, signum: Any) -> None:
        if self._inner is not None:
            self._inner.kill(signum)


class _TrainingLoader:
    """Yields the batches of a ``StepLoader``, and keeps Lightning's counters at the run's position.

    It does not end when the position jumps to a later epoch, so Lightning runs no hooks for the epochs in between.
    """

    def __init__(self, trainer: Any, job: Job, loader: StepLoader, turns: Turns | None) -> None:
        self._trainer, self._job, self._loader, self._turns = trainer, job, loader, turns
        self.dataset, self.batch_size, self.sampler = loader.dataset, loader.batch_size, loader

    def __len__(self) -> int:
        return len(self._loader)

    def __bool__(self) -> bool:
        return True

    def __iter__(self) -> Iterator[Any]:
        if fetcher := self._trainer.fit_loop._data_fetcher:
            fetcher.prefetch_batches = 0  # Reading ahead in a stream would begin the next step.
        return self._batches()

    def _batches(self) -> Iterator[Any]:
        trainer, job = self._trainer, self._job
        epoch = trainer.current_epoch
        while self.locate():
            if epoch != (epoch := trainer.current_epoch):  # The hooks may set what depends on the epoch.
                _call._call_callback_hooks(trainer, "on_train_epoch_start")
                _call._call_lightning_module_hook(trainer, "on_train_epoch_start")
            for batch, index in self._own_batches():
                self._count(index)
                yield batch
                if job.refused and not job.manager.in_step:
                    break

    def _own_batches(self) -> Iterator[tuple[Any, int]]:
        """Yield the batches that Lightning's loop gets in the rest of the epoch, each with its index."""
        if self._turns is None:
            yield from ((batch, self._loader.batches_done - 1) for batch in self._job.batches())
            return
        for step in self._job.steps():
            self._turns.step = step
            next(step)
            for index, batch in enumerate(step.turn):  # Each backward advances the step.
                refuse({"a batch that is None": batch is None})
                step.seed()
                yield batch, step.first_batch + index

    def locate(self) -> bool:
        """Move Lightning's counters to the run's position, and return whether steps are left."""
        loader = self._loader
        if not self.is_over():
            self._job.locate()
        loader.set_epoch(self._epoch())
        self._count(loader.batches_done)
        return not self.is_over()

    def batch_begins(self) -> None:
        """Make Lightning step after a turn that is short. It does not know where a stream ends."""
        loop = self._trainer.fit_loop.epoch_loop
        ends_turn = self._loader.ends_step if self._turns is None else self._turns.step.ends_turn
        loop.batch_progress.is_last_batch |= ends_turn and loop._should_accumulate()

    def step_ended(self) -> None:
        """Tell Lightning if any virtual rank has ended the epoch, or undo the count of a refused step, which it is about to add."""
        fit_loop, refused = self._trainer.fit_loop, self._job.refused
        loop = fit_loop.epoch_loop
        if refused:
            self._count(self._loader.batches_done)
            loop.automatic_optimization.optim_progress.optimizer.step.total.completed -= 1
        if refused or self._loader.epoch > self._trainer.current_epoch:
            loop.batch_progress.is_last_batch = fit_loop._data_fetcher.done = not refused

    def _epoch(self) -> int:
        """Return the epoch of the next batch. With ``limit_train_batches``, an epoch ends before the data does."""
        return self._loader.epoch + (self._loader.batches_done >= self._trainer.num_training_batches)

    def is_over(self) -> bool:
        """Return whether the run has taken all its steps."""
        trainer = self._trainer
        return (
            0 <= trainer.max_steps <= self._job.manager.current_step()
            or 0 <= trainer.max_epochs <= self._epoch()
        )

    def _count(self, batches: int) -> None:
        """Set the counters to ``batches`` finished batches of the loader's epoch."""
        fit_loop, epoch, steps = self._trainer.fit_loop, self._loader.epoch, self._job.manager.current_step()
        loop = fit_loop.epoch_loop
        for tracker in (fit_loop.epoch_progress.total, fit_loop.epoch_progress.current):
            jump = epoch - tracker.processed
            tracker.ready, tracker.started = tracker.ready + jump, tracker.started + jump
            tracker.processed = tracker.completed = epoch
        length, accumulate = self._trainer.num_training_batches, self._loader.accumulate
        total = steps * accumulate + batches % accumulate if length == math.inf else epoch * length + batches
        for tracker, count in (
            (loop.batch_progress.current, batches),
            (loop.batch_progress.total, total),
            (loop.automatic_optimization.optim_progress.optimizer.step.total, steps),
        ):
            vars(tracker).update(dict.fromkeys(vars(tracker), count))
        loop._batches_that_stepped = steps
        fit_loop._data_fetcher.fetched = batches


def _refuse_mangled_url(path: Any) -> None:
    """``Path`` turns a URL into a local path, and so does ``ModelCheckpoint`` with ``file://``."""
    if found := re.search(r"(?:^|/)([a-z][a-z0-9]+:)/(?!/)", str(path)):
        raise SettingsError(
            f"the checkpoint path {str(path)!r} is a URL that has become a local folder named {found[1]!r}: pass a URL as "
            "a string, and a local folder without file://"
        )


def _last_checkpoints(savers: list[Any]) -> list[str]:
    """Return the candidates for ``ckpt_path="last"``: the files that Lightning would consider, then the others beside them."""
    found: dict[str, tuple[bool, Any]] = {}
    for saver in savers:
        filesystem, folder = url_to_fs(str(saver.dirpath))
        for path in filesystem.ls(folder, detail=False) if filesystem.exists(folder) else ():
            name = os.path.basename(path)
            is_last = name.startswith(saver.CHECKPOINT_NAME_LAST)
            is_wanted = is_last or (saver.save_last and not saver.save_weights_only)
            if is_wanted and name.endswith(saver.FILE_EXTENSION):
                url = path if isinstance(filesystem, LocalFileSystem) else filesystem.unstrip_protocol(path)
                with suppress(FileNotFoundError):  # The writer has removed it.
                    found[url] = is_last, filesystem.modified(path)
    return sorted(found, key=found.__getitem__, reverse=True)


def _after_uploads(io: Any, function: Callable[[], object]) -> Future[Any]:
    """Run ``function`` on the one thread of an ``AsyncCheckpointIO``, after its writes so far."""
    io._ensure_setup()
    return io._executor.submit(function)


def _raise_error_of(io: Any) -> None:
    """Raise the plugin's error once. The plugin would raise it in every later save."""
    error, io._error = io._error, None
    if error is not None:
        raise error


def _open_csv(logger: Any, keep: bool) -> None:
    """Open the logger's file. With ``keep``, continue the previous writer's rows, which ``CSVLogger`` would delete."""
    logger._flush_logs_every_n_steps = 1  # Buffered rows would be lost with the process.
    file = Path(logger.log_dir, "metrics.csv")
    if not (keep and file.exists()):
        return
    aside = file.replace(file.with_suffix(".tmp"))
    writer = logger.experiment
    aside.replace(file)
    with file.open(newline="") as rows:
        writer.metrics_keys = next(csv.reader(rows), [])


def _encode(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return {"tensor": value.item(), "dtype": str(value.dtype).removeprefix("torch.")}
    return {key: _encode(one) for key, one in value.items()} if isinstance(value, dict) else value


def _decode(value: Any, device: torch.device) -> Any:
    if not isinstance(value, dict):
        return value
    if "tensor" in value:
        return torch.tensor(value["tensor"], dtype=getattr(torch, value["dtype"]), device=device)
    return {key: _decode(one, device) for key, one in value.items()}
