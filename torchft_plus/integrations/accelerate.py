"""Fault tolerance for training loops that use Accelerate."""

from __future__ import annotations

import functools
import logging
import os
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any

import accelerate
import torch
import xxhash
from accelerate.scheduler import AcceleratedScheduler
from accelerate.utils import DistributedType, send_to_device, set_seed
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import RandomSampler

from lighthouse.common import strict_paths
from torchft_plus.core.config.batch import BatchMode, resolve_batch
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.job.folders.staging import (
    Staging,
    files_in,
    local_path,
    move_files,
    remove,
)
from torchft_plus.core.manager.job.resuming.named_start import named_start_of
from torchft_plus.core.manager.job.saves.calls import RunningSave
from torchft_plus.core.manager.job.saves.storage_errors import is_failure
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.manager.training.step_data import OTHER_SCALE
from torchft_plus.core.manager.training.warm_up import without_trace
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.state.joiner.fsdp import reshard_all
from torchft_plus.integrations.common.accelerate_loader import DeviceStep, LoopHooks
from torchft_plus.integrations.common.accelerate_loader import TrainingLoader as TrainingLoader
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.common.late_writer import LateWriter
from torchft_plus.integrations.common.public_sizes import SIZES, rank_in_loop
from torchft_plus.integrations.common.sharding import failing_together, plain_optimizers
from torchft_plus.integrations.common.step_counter import StepCounterGuard
from torchft_plus.integrations.common.storage import unchanged
from torchft_plus.integrations.common.support import refuse, warn_if_untested
from torchft_plus.integrations.hf import checkpoint_folder, deepspeed
from torchft_plus.integrations.hf.accelerate_trackers import SilentTracker, TrackerArguments
from torchft_plus.integrations.hf.checkpoint_folder import PROGRESS_FILE
from torchft_plus.integrations.hf.snapshot import snapshot
from torchft_plus.integrations.hf.virtual_loaders import ShuffleSeed, VirtualLoaders
from torchft_plus.scripting.loaders.step_loader import services_of
from torchft_plus.scripting.torchft_api.ddp import DistributedDataParallel
from torchft_plus.scripting.torchft_api.manager import Manager

logger = logging.getLogger(__name__)

_Accelerator: Any = accelerate.Accelerator
_PREFIX = "checkpoint_"
_REGISTERED_ANYWAY = (LRScheduler, AcceleratedScheduler, torch.optim.Optimizer, DistributedDataParallel)


class Accelerator(_Accelerator):
    """A fault-tolerant replacement for ``accelerate.Accelerator``.

    The first ``DataLoader`` that is prepared is the training data, which is split among the ranks of all groups. Later
    ones are for evaluation, and each group reads them whole. ``num_processes``, ``process_index`` and
    ``is_main_process`` refer to the whole job, while ``gather`` and ``reduce`` stay within the group.

    Args:
        manager: this rank's Manager. Default: one that is configured by the environment.
        batch: what happens to the batches of a group that is down. "constant": the other groups compute them, and the loop
            must use ``loader.steps()``. "wait": the other groups wait. "elastic": they are skipped. Default:
            ``fault_tolerance.batch`` of the run file, else "constant" for a loop over ``steps()`` and "wait" for any other.
        split_turns: whether several groups may each compute some of one rank's accumulated batches. Pass True only if
            the script treats every batch alike, whatever its place in the accumulation.
        args, kwargs: passed to ``accelerate.Accelerator``.

    Raises:
        SettingsError: a setting is not supported. The message names it.
    """

    def __init__(
        self,
        *args: Any,
        manager: Manager | None = None,
        batch: BatchMode | None = None,
        split_turns: bool = False,
        **kwargs: Any,
    ) -> None:
        require(Feature.ACCELERATE)
        warn_if_untested("accelerate")
        refuse({name: kwargs.get(name) for name in ("megatron_lm_plugin", "parallelism_config")})
        variable = "ACCELERATE_USE_MEGATRON_LM"
        refuse({variable: os.environ.get(variable, "").lower() == "true"})
        self._batch: BatchMode | None = batch
        self._virtual_groups = resolve_batch({"batch": batch}, os.environ, "constant").virtual_groups
        self._split_turns = split_turns
        SIZES.is_enabled = False  # A ported script takes the group's size from self.state.
        self._early_size = 0
        """What ``num_processes`` has returned before the training loader existed, or 0."""
        self._job_wide = False
        self._used_in_steps: set[str] = set()
        super().__init__(*args, **kwargs)
        kind = self.distributed_type
        refuse(
            {
                kind.value: kind not in (DistributedType.NO, DistributedType.FSDP, DistributedType.DEEPSPEED)
                and not kind.value.startswith("MULTI_"),
                "FSDP1": kind == DistributedType.FSDP and not self.is_fsdp2,
                "parallelism_config": self.parallelism_config,
                "split_batches": self.split_batches,
                "mixed_precision='fp8'": self.mixed_precision == "fp8",
                "comm_hook": self.ddp_handler and str(self.ddp_handler.comm_hook) != "no",
            },
            {
                kind.value: "Use DDP, FSDP2 or DeepSpeed",
                "mixed_precision='fp8'": "Use bf16",
                "comm_hook": "To compress gradients, set fault_tolerance.gradient_codec",
            },
        )
        if self.project_dir is not None:
            local_path(self.project_dir, "project_dir")
        self._job = Job(manager)
        self._shuffle_seed = ShuffleSeed(self._job)
        self._guard = StepCounterGuard(self._job.manager, has_registered=self._job.was_given_state)
        self._writer = LateWriter(self._job, self._guard)
        self._shares_manager = manager is not None
        """The script has the Manager, so its code for a batch may have effects that this class cannot undo."""
        self._tracker_arguments = TrackerArguments(self._job.manager)
        self._has_started_trackers = self._has_warned_of_trackers = False
        self._is_standing_in = self._has_loaded = False
        self._job_wide = True
        self._loader: TrainingLoader | None = None

    @property
    def manager(self) -> Manager:
        """This rank's Manager."""
        self._shares_manager = True
        return self._job.manager

    @property
    def completed_steps(self) -> int:
        """The run's number of optimizer steps. Use it in place of a counter, which would restart with its group."""
        self._guard.reads_step = True
        return self._job.manager.current_step()

    @property
    def num_processes(self) -> int:
        """The number of ranks of all groups, including groups that are down. With a constant batch, of all virtual groups."""
        self._note_use("num_processes")
        return self._world_size() if self._job_wide else self.state.num_processes

    def _world_size(self) -> int:
        """A schedule may depend on the result, so a checkpoint can no longer change it."""
        if self._job.loader is not None:
            return self._job.loader.world_size
        virtual = self._virtual_groups * self.state.num_processes
        self._early_size = virtual or self._job.manager.data_world_size()
        return self._early_size

    @property
    def process_index(self) -> int:
        """This process's rank among the ranks of all groups. Within ``for batch in step``, the batch's virtual rank."""
        if not self._job_wide:
            return self.state.process_index
        own = self._job.manager.data_rank()
        return own if self._loader is None else rank_in_loop(own, self._job.running_rank)

    @property
    def is_main_process(self) -> bool:
        """Whether this process is the job's writer. The role moves when its group dies."""
        return self._job.manager.is_writer() if self._job_wide else self.state.is_main_process

    def gather(self, *args: Any, **kwargs: Any) -> Any:
        """Gather over the ranks of this group."""
        self._note_use("gather")
        return super().gather(*args, **kwargs)

    def reduce(self, *args: Any, **kwargs: Any) -> Any:
        """Reduce over the ranks of this group."""
        self._note_use("gather")
        return super().reduce(*args, **kwargs)

    def _note_use(self, name: str) -> None:
        """Warn once if a loss may be computed from both the job's size and a sum over the group."""
        if name in self._used_in_steps or not (self._job_wide and self._job.manager.in_step):
            return
        self._used_in_steps.add(name)
        if len(self._used_in_steps) == 2 and self._world_size() > self.state.num_processes:
            text = (
                "the training step uses accelerator.num_processes, which counts all groups, and gather() or reduce(), "
                "which cover one group. To average their result, use accelerator.state.num_processes"
            )
            self._job.storage.warn(text, OTHER_SCALE)

    @contextmanager
    def _within_group(self) -> Generator[None]:
        """Let Accelerate's own code see the ranks of this group, which are those of its collectives."""
        before = self._job_wide
        self._job_wide = False
        try:
            yield
        finally:
            self._job_wide = before

    # --- prepare ---

    def prepare_model(
        self, model: Any, device_placement: bool | None = None, evaluation_mode: bool = False
    ) -> Any:
        """Place ``model`` on its device, and wrap it if it is trained."""
        if isinstance(model, DistributedDataParallel):
            return model
        if self.is_fsdp2:  # Only prepare() can shard a model, and Accelerate says so.
            return super().prepare_model(model, device_placement, evaluation_mode)
        # Evaluation mode adds mixed precision and compilation, but not torch's DDP.
        model = super().prepare_model(model, device_placement, evaluation_mode=True)
        if evaluation_mode or not _is_trained(model):
            return model
        return self._job.wrap_model(
            model, broadcast_buffers=self.ddp_handler and self.ddp_handler.broadcast_buffers
        )

    def _prepare_fsdp2(self, *args: Any) -> Any:
        with self._within_group():
            prepared = super()._prepare_fsdp2(*args)
        return [self._job.wrap_model(item, sharded=True) if _is_trained(item) else item for item in prepared]

    def _prepare_deepspeed(self, *args: Any) -> Any:
        with deepspeed.replicating(self._job, self):
            prepared = super()._prepare_deepspeed(*args)
        self._schedulers[:] = [
            scheduler for scheduler in self._schedulers if type(scheduler) is not AcceleratedScheduler
        ]
        return tuple(
            self.prepare_scheduler(item.scheduler) if type(item) is AcceleratedScheduler else item
            for item in prepared
        )

    def prepare_optimizer(self, optimizer: Any, device_placement: bool | None = None) -> Any:
        """Wrap ``optimizer`` so that it applies only committed steps."""
        if not getattr(optimizer, "_is_accelerate_prepared", False):
            optimizer = self._job.wrap_optimizer(optimizer)
        return super().prepare_optimizer(optimizer, device_placement)

    def prepare_scheduler(self, scheduler: Any) -> Any:
        """Wrap ``scheduler`` so that it advances ``num_processes`` times per step, as under Accelerate's DDP."""
        own = [
            optimizer
            for optimizer in self._optimizers
            if optimizer.param_groups is scheduler.optimizer.param_groups
        ]
        prepared = _Scheduler(
            self._groups, scheduler, own or self._optimizers, self.step_scheduler_with_optimizer, False
        )
        self._schedulers.append(prepared)
        return prepared

    def _groups(self) -> int:
        return self._world_size() // self.state.num_processes

    def prepare_data_loader(
        self, data_loader: Any, device_placement: bool | None = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Return a ``TrainingLoader`` for the first loader, and Accelerate's usual wrapper for later ones."""
        if self._loader is not None:
            with self._within_group():
                return super().prepare_data_loader(data_loader, device_placement, *args, **kwargs)
        seed = self.dataloader_config.data_seed
        config = self.dataloader_config
        virtual = VirtualLoaders(self._job, config, self._shuffle_seed, seed, lambda: [self, *self._models])
        if seed is None and isinstance(sampler := getattr(data_loader, "sampler", None), RandomSampler):
            seed = sampler.generator.initial_seed() if sampler.generator else None
        cut = args[0] if args else kwargs.get("slice_fn_for_dispatch")
        build = functools.partial(virtual.prepare, data_loader, slice_fn=cut)
        loader = self._job.wrap_loader(
            data_loader,
            virtual.function(data_loader, build),
            accumulate=self.gradient_accumulation_steps,
            seed=seed,
            random_seed=config.data_seed or 0,
            batch=self._batch,
            splits_turns=lambda: self._split_turns,
        )
        if not self.gradient_state.sync_with_dataloader and loader.accumulate > 1:
            services_of(loader).data.accumulate_across_epochs()
        places = self.device_placement if device_placement is None else device_placement

        def place(batch: Any) -> Any:
            return send_to_device(batch, self.device, self.non_blocking) if places else batch

        hooks = LoopHooks(
            place=place,
            before_draw=self._before_draw,
            too_many=self._too_many,
            set_applies=lambda applies: setattr(self, "sync_gradients", applies),
            without_effect=self._without_effect,
        )
        self._loader = TrainingLoader(self._job, self._guard, loader, hooks)
        if self._early_size and self._early_size != loader.world_size:
            raise SettingsError(
                f"the script has used num_processes={self._early_size}, but the checkpoint was saved with "
                f"{loader.world_size}: set fault_tolerance.virtual_groups to the checkpoint's number of groups"
            )
        return self._loader

    def register_for_checkpointing(self, *objects: Any) -> None:
        """Save and load ``objects`` with the job, and send their state to a restarted group. Call it before training."""
        super().register_for_checkpointing(*objects)
        held = self._job.services.resuming.held_values
        for item in objects:
            if isinstance(item, _REGISTERED_ANYWAY):
                continue
            source = self._job.register_object(type(item).__name__, item.state_dict, item.load_state_dict)
            held.snapshots.append(functools.partial(snapshot, item))
            held.renewals.append(source.step_begins)
            self._guard.note_registration()

    # --- the step ---

    @property
    def _step(self) -> DeviceStep | None:
        """The latest step, if the loop is over ``loader.steps()``."""
        return None if self._loader is None else self._loader.step

    def _before_draw(self) -> None:
        self._writer.check()
        self._tracker_arguments.check()

    def _too_many(self) -> str:
        if self._has_loaded and self._job.manager.last_outcome is None:
            return (
                "load_state() has already skipped the batches that the checkpoint was trained on: remove the code that "
                "skips them with `continue`"
            )
        return (
            "Call accelerator.backward() for every batch. For gradient accumulation, pass gradient_accumulation_steps to "
            "Accelerator and use `with accelerator.accumulate(model)`. Prefetch only in the loader's workers"
        )

    def _without_effect(self) -> AbstractContextManager[None] | None:
        """See ``TrainingLoader.without_effect``. DeepSpeed keeps gradients of its own, which could not be dropped."""
        is_safe = not self._shares_manager and self.distributed_type != DistributedType.DEEPSPEED
        return self._standing_in() if is_safe else None

    @contextmanager
    def _standing_in(self) -> Generator[None]:
        """Skip the updates, and drop the gradients. The loader restores the registered objects before the next step."""
        before = self.sync_gradients
        self.sync_gradients = False
        self._is_standing_in = True
        with ExitStack() as stack:
            reshard_all()
            stack.enter_context(without_trace(self._job.models))
            stack.callback(reshard_all)
            for model in self._job.models:
                stack.callback(model.reducer.inputs_changed)
                stack.enter_context(model.no_sync())
            try:
                yield
            finally:
                self.sync_gradients = before
                self._is_standing_in = False

    @contextmanager
    def accumulate(self, *models: Any) -> Generator[None]:
        """Accumulate gradients until the training loader's batch is the last of its step."""
        if self._step is not None or self._is_standing_in:
            yield
            return
        self.sync_gradients = self._loader is None or self._loader.ends_step
        # This option makes FSDP2 reduce each batch within the group, so that the gradients stay sharded.
        each_batch = self.gradient_state.plugin_kwargs.get("sync_each_batch", False)
        with ExitStack() as stack:
            if not self.sync_gradients:
                for model in self._job.models:
                    stack.enter_context(model.no_sync() if each_batch else self.no_sync(model))
            yield

    @contextmanager
    def no_sync(self, model: Any) -> Generator[None]:
        """Only accumulate the gradients of ``model`` within the block."""
        with ExitStack() as stack:
            if isinstance(model, DistributedDataParallel):
                stack.enter_context(model.no_sync())
            # With steps(), any batch may be the last of its step.
            if self.is_fsdp2 and self._step is None and not self._is_standing_in:
                stack.enter_context(super().no_sync(model))
            yield

    def backward(self, loss: Any, **kwargs: Any) -> None:
        """Run the backward. The last one of a step averages the gradients over the groups.

        Raises:
            SettingsError: the batch does not come from the training loader.
        """
        if self._job.manager.warming_up:
            super().backward(loss, **kwargs)
            return
        if self._loader is None or not self._loader.in_use:
            raise SettingsError(
                "accelerator.backward() ran outside a loop over the training data. The first DataLoader that is passed "
                "to accelerator.prepare() must be the one that you train on"
            )
        if self._step is not None:
            super().backward(
                loss * self.gradient_accumulation_steps if self._step.is_weighed else loss, **kwargs
            )
            return
        last = all(model.require_backward_grad_sync for model in self._job.models)
        if last:
            self._job.before_backward()
            self._guard.before_backward()
        super().backward(loss, **kwargs)
        if last:
            self._job.after_backward()
            self._guard.after_backward()
            if self._guard.finished:
                self.sync_gradients = False  # Optimizers and schedulers now skip their step.

    def unscale_gradients(self, *args: Any, **kwargs: Any) -> None:
        """Unscale the gradients, unless no update follows that would reset the scaler."""
        if not self._is_standing_in:
            super().unscale_gradients(*args, **kwargs)

    @property
    def optimizer_step_was_skipped(self) -> bool:
        """Whether the last step changed no weights, because of an overflow or because it was not committed."""
        return self._job.manager.committed is False or super().optimizer_step_was_skipped

    def set_trigger(self) -> None:
        """Make ``check_trigger`` return True in all groups after the next step. Use it to stop early."""
        self._job.request_stop()

    def check_trigger(self) -> bool:
        """Return whether any group has called ``set_trigger`` before the last step, and reset the trigger."""
        triggered = self._job.stopping
        self._job.stopping = False
        self._guard.knows_step |= triggered
        return triggered

    def end_training(self) -> None:
        """Leave the run, and finish the trackers. If the writer has not completed the last step's saves, another group does.

        Raises:
            OSError: such a save has failed in every group.
            GracefulExit: training ended before this group had caught up.
            UnsupportedLoopError: a counter of the script ended the loop, and was wrong after a restart.
        """
        loader = self._loader
        ended_by_script = loader is not None and loader.in_use and not self._job.finished
        # After an epoch's last batch, the other groups usually run out of epochs by themselves.
        if ended_by_script and loader is not None and loader.batches_done and self._job.holds_state:
            self._guard.stop_others(None if self._step is None else self._job.steps())
        self._writer.check()
        self._job.finish()
        self._writer.check()  # This group may have taken over.
        super().end_training()
        if ended_by_script:
            self._guard.refuse_wrong_count()

    # --- one writer ---

    def wait_for_everyone(self) -> None:
        """Wait for the ranks of this group and, outside the loop over the training batches, for the main process."""
        if self._job_wide:
            self._job.barrier(between_steps=self._loader is None or not self._loader.iterating)
            if self._job.finished:
                self._writer.check()
        super().wait_for_everyone()

    @contextmanager
    def main_process_first(self) -> Generator[None]:
        """Let the job's main process run the block before the other processes."""
        is_main = self.is_main_process
        if not is_main:
            self.wait_for_everyone()
        yield
        if is_main:
            self.wait_for_everyone()

    def print(self, *args: Any, **kwargs: Any) -> None:
        """Print on the writer."""
        if self.is_main_process:
            print(*args, **kwargs)

    def on_main_process(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Decorate ``function`` so that it runs only on the writer."""

        @functools.wraps(function)
        def on_writer(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **kwargs) if self.is_main_process else None

        return on_writer

    def init_trackers(self, project_name: str, config: Any = None, init_kwargs: Any = None) -> None:
        """Start the trackers when a process first uses them as the writer. A call on the main process serves all groups."""
        arguments = {"project_name": project_name, "config": config, "init_kwargs": init_kwargs or {}}
        self._tracker_arguments.set(arguments, self.is_main_process)

    @property
    def trackers(self) -> list[Any]:
        """The trackers. The list is empty in a process that has not been the writer."""
        is_due = self._job_wide and self.is_main_process and not self._has_started_trackers
        if is_due and (arguments := self._tracker_arguments.get()):
            self._has_started_trackers = True
            super().init_trackers(**arguments)
        return self._trackers

    @trackers.setter
    def trackers(self, trackers: list[Any]) -> None:
        self._trackers = trackers

    def get_tracker(self, *args: Any, **kwargs: Any) -> Any:
        """Return a tracker, or a blank one in a process that has not been the writer."""
        return SilentTracker() if self._cannot_log() else super().get_tracker(*args, **kwargs)

    def log(self, values: Any, step: Any = None, *args: Any, **kwargs: Any) -> None:
        """Log to the trackers if this process is the writer."""
        if self.is_main_process and not self._cannot_log():
            self._writer.logged(step)
            super().log(values, step, *args, **kwargs)

    def _cannot_log(self) -> bool:
        """Return whether this process is the writer, but has no arguments for the trackers. If so, warn once."""
        cannot = bool(self.is_main_process and self.log_with and not self.trackers)
        if cannot and not self._has_warned_of_trackers:
            self._has_warned_of_trackers = True
            self._job.storage.warn(
                f"{self._job.manager.replica_id()} is the writer but cannot log: init_trackers() was not called, or only "
                "in a group that died before its first step. Call it on every process"
            )
        return cannot

    # --- saving and loading ---

    def save(self, *args: Any, **kwargs: Any) -> None:
        """Save an object if this is the writer group."""
        self._save_object(*args, **kwargs)

    def _save_object(self, obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        write = functools.partial(super().save, obj, f, *args, **kwargs)
        if isinstance(f, str | os.PathLike) and not self._job.storage.active:
            self._save_output(local_path(f, "the path of accelerator.save()"), write, local=True)
        elif self._job.storage.active or self._job.manager.is_writer_group():
            write()

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save a model without its wrapper, if this is the writer group."""
        self._save_model(*args, **kwargs)

    def _save_model(self, model: Any, save_directory: Any, *args: Any, **kwargs: Any) -> None:
        write = functools.partial(super().save_model, model, save_directory, *args, **kwargs)
        self._save_output(
            local_path(save_directory, "save_directory"),
            write,
            local=not (self.is_fsdp2 or deepspeed.splits_weights(self)),
        )

    def _save_output(self, path: Path, write: Callable[[], object], local: bool) -> None:
        def write_output(save: RunningSave) -> None:
            save.resumable = False
            if self._job.finished:
                self._writer.check()
            write()

        self._job.storage.save(path, write_output, last=None, local=local)

    def save_state(self, output_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Save the job with its step and data position. Only the writer group writes, and a failed write is reported.

        With ``automatic_checkpoint_naming``, checkpoints are numbered by step. With FSDP2 or DeepSpeed, call it on
        every rank. If the name of ``output_dir`` comes from a counter that has missed steps, the folder gets the run's step.

        Returns:
            The folder if this group has written it, or else None.
        """
        project = self.project_configuration
        storage = self._job.storage
        limit = None
        if project.automatic_checkpoint_naming:
            project.iteration = self._job.manager.current_step()
            limit = project.total_limit
            output_dir = Path(self.project_dir, "checkpoints", f"{_PREFIX}{project.iteration}")
        asked = local_path(output_dir, "the folder of save_state()")
        target = asked if project.automatic_checkpoint_naming else self._writer.folder_for(asked)
        staging = storage.staging(target)
        is_sharded = self.is_fsdp2 or self.deepspeed_plugin is not None

        batches = self.step  # Accelerate saves this count, which the next step changes.

        def write_files(folder: Path) -> None:
            with (
                self._within_group(),
                plain_optimizers(self),
                self._plain_naming(),
                replaced(self, step=batches),
            ):
                super(Accelerator, self).save_state(str(folder), *args, **kwargs)

        def write(save: RunningSave) -> None:
            if is_sharded:
                with storage.together(), failing_together(storage, accelerate.accelerator):
                    write_files(staging.path)
            elif save.is_writer:
                write_files(staging.path)
            else:
                self._add_files_of_rank(staging, write_files, save.progress)
            if save.is_writer:
                checkpoint_folder.write_progress(staging.path, save.progress | self._shuffle_seed.saved())

        options: dict[str, Any] = (
            {"misuse": "With FSDP2 or DeepSpeed, call save_state on every rank"}
            if is_sharded
            else {"local": True}
        )
        if self._guard.reads_step:  # Other scripts take their step and epoch from the name that they load.
            named_start_of(self._job.manager).saving(target, self._job.manager.last_commit())
        written = storage.save_staged(
            target,
            staging,
            write,
            last=None,
            after_commit=lambda: self._writer.saved(asked, target),
            surplus=lambda: checkpoint_folder.surplus(target, _PREFIX, limit),
            **options,
        )
        return target if written else None

    def _add_files_of_rank(
        self, staging: Staging, write_files: Callable[[Path], None], progress: dict[str, Any]
    ) -> None:
        """Add this rank's random state, before or after rank 0's commit. Rank 0 cannot know whether other ranks save too."""
        own = staging.of_rank(self.state.process_index)
        try:
            write_files(own)
            names = files_in(own)
            if not checkpoint_folder.holds_progress(staging.target, progress):
                move_files(own, staging.path, names)
            if checkpoint_folder.holds_progress(staging.target, progress):
                for source in (staging.path, own):
                    move_files(source, staging.target, names)
        finally:
            remove(own)

    @contextmanager
    def _plain_naming(self) -> Generator[None]:
        """Keep Accelerate from naming the folder, and from pruning before it writes."""
        project = self.project_configuration
        before = project.automatic_checkpoint_naming
        project.automatic_checkpoint_naming = False
        try:
            yield
        finally:
            project.automatic_checkpoint_naming = before

    def load_state(self, input_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        """Resume the job, after ``prepare`` and before the first step.

        Without ``input_dir``, load the newest intact checkpoint of ``automatic_checkpoint_naming``, if there is one. A
        restarted group that cannot load a checkpoint gets the state from the other groups instead.

        Raises:
            SettingsError: ``input_dir`` is incomplete, or was not written by this class.
            StateError: ``input_dir``, or else every checkpoint, is damaged.
        """
        manager = self._job.manager
        seed = torch.initial_seed()
        loaded = {}
        if input_dir is not None:
            parent = None
            named = str(local_path(input_dir, "the folder of load_state()").expanduser())
        elif self.project_configuration.automatic_checkpoint_naming:
            parent = Path(self.project_dir, "checkpoints")
            named = None
        else:
            raise SettingsError("load_state() needs a folder, or automatic_checkpoint_naming")

        def find() -> list[Path]:
            return list(checkpoint_folder.numbered(Path(self.project_dir, "checkpoints"), _PREFIX).values())

        def load(folder: str) -> None:
            with unchanged(Path(folder), PROGRESS_FILE):
                with self._job.storage.together(is_failure):  # With FSDP2, loading is a collective.
                    if named and not strict_paths.exists(Path(folder, PROGRESS_FILE)):
                        raise SettingsError(
                            f"{folder} is not a complete checkpoint of torchft_plus's Accelerator, because it has no "
                            f"{PROGRESS_FILE}: load an earlier one, or load only the weights"
                        )
                    loaded["progress"] = checkpoint_folder.read_progress(Path(folder))
                    loaded["has_random_state"] = strict_paths.exists(
                        Path(folder, f"random_states_{self.state.process_index}.pkl")
                    )
                deepspeed.refuse_other_ranks(self, Path(folder))
                with self._within_group(), plain_optimizers(self):
                    super(Accelerator, self).load_state(folder, *args, **kwargs)

        if manager.started or self._job.services.status.finished:
            raise ManagerError(
                "load_state() was called after the first step: call it before training starts, or load only the weights"
            )
        folder = self._job.storage.resume(
            load,
            find,
            parent,
            named,
            checkpoint_folder.head_in,
            checkpoint_folder.step_if_readable,
        )
        if folder is not None:
            self._shuffle_seed.load(loaded["progress"])
            self._job.load_progress(loaded["progress"])
            self._guard.counted = manager.current_step()
        named_start_of(manager).script_has_loaded(self._job.storage.is_replaced)
        self._has_loaded = folder is not None or self._job.storage.from_peers
        has_own_random_state = folder and loaded["has_random_state"]
        if torch.initial_seed() != seed or (folder and not has_own_random_state):
            # The checkpoint has the generators of one group. Groups that were seeded differently must stay different.
            set_seed(xxhash.xxh32_intdigest(f"{seed} {manager.current_step()}".encode()))
        if folder and (loader := self._job.loader) is not None:
            loader.set_epoch(loader.epoch)

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """Return the training loader unchanged, because ``load_state`` has restored its position."""
        if dataloader is self._loader:
            return dataloader
        return super().skip_first_batches(dataloader, num_batches)


def _is_trained(thing: object) -> bool:
    return isinstance(thing, torch.nn.Module) and any(
        parameter.requires_grad for parameter in thing.parameters()
    )


class _Scheduler(AcceleratedScheduler):
    """Accelerate steps a scheduler once for each rank that it knows. This repeats that for each group."""

    def __init__(self, groups: Callable[[], int], *args: Any) -> None:
        super().__init__(*args)
        self._groups = groups

    def step(self, *args: Any, **kwargs: Any) -> None:
        for _ in range(
            self._groups() if self.step_with_optimizer and self.gradient_state.sync_gradients else 1
        ):
            super().step(*args, **kwargs)
