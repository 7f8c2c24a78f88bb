"""Fault tolerance for Hugging Face's ``Trainer`` and its subclasses."""

from __future__ import annotations

import copy
import json
import logging
import math
import os
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
import transformers
import transformers.trainer
from torch.utils.data import IterableDataset
from transformers.trainer_callback import EarlyStoppingCallback, ExportableState

from lighthouse.common import strict_paths
from lighthouse.common.ownership import OWN_FOLDER
from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.config.batch import BatchMode
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.job.folders.staging import (
    Staging,
    complete_update,
    local_path,
    standing_in,
)
from torchft_plus.core.manager.job.resuming.loading import CheckpointMismatch
from torchft_plus.core.manager.job.resuming.named_start import named_start_of
from torchft_plus.core.manager.job.saves.calls import RunningSave
from torchft_plus.core.manager.job.saves.hidden_errors import revealing_errors
from torchft_plus.core.manager.job.saves.storage_errors import retried
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.state.errors import StateError
from torchft_plus.integrations.common import one_turn_code
from torchft_plus.integrations.common.job import Job, TrainerHooks
from torchft_plus.integrations.common.known_code import split_rule
from torchft_plus.integrations.common.public_sizes import SIZES
from torchft_plus.integrations.common.sharding import failing_together, plain_optimizers
from torchft_plus.integrations.common.support import refuse, warn_if_untested
from torchft_plus.integrations.hf import (
    checkpoint_folder,
    deepspeed,
    short_steps,
    trainer_interruption,
)
from torchft_plus.integrations.hf.checkpoint_folder import PROGRESS_FILE
from torchft_plus.integrations.hf.evaluation_loss import evaluating
from torchft_plus.integrations.hf.token_weights import TokenWeights
from torchft_plus.integrations.hf.trainer_callbacks import Callbacks, WriterRole
from torchft_plus.integrations.hf.trainer_data import TrainerLoaders, on_device
from torchft_plus.integrations.hf.trainer_entry import stock_entry
from torchft_plus.integrations.hf.trainer_evaluation import sharing_evaluations
from torchft_plus.integrations.hf.trainer_hub import HubUploads
from torchft_plus.integrations.hf.trainer_loss import RunningLoss
from torchft_plus.integrations.hf.trainer_schedule import SharedSchedule
from torchft_plus.integrations.hf.trainer_steps import TrainerSteps
from torchft_plus.integrations.hf.trainer_totals import CountedOnce, JobTotals
from torchft_plus.integrations.hf.virtual_loaders import ShuffleSeed, VirtualLoaders
from torchft_plus.scripting.autosave.proof import seeding_now
from torchft_plus.scripting.loaders.step_loader import StepLoader
from torchft_plus.scripting.torchft_api.manager import GracefulExit, Manager

logger = logging.getLogger(__name__)

_STATE_FILE = "trainer_state.json"
_PREFIX = "checkpoint-"
_INSTEAD = {
    "model_init": "Create the model yourself, and pass it as model",
    "device_map with several devices": "Load the model without it, and shard it with FSDP2",
    "a model loaded with distributed_config": "Load the model without it, and shard it with FSDP2",
    "auto_find_batch_size": "Turn it off, and set per_device_train_batch_size",
    "enable_jit_checkpoint": "Turn it off: on SIGTERM, the last group to leave saves a checkpoint anyway",
    "ignore_data_skip": "Turn it off: a resumed run continues at its position in the data",
    "several GPUs in one process": "Start one rank for each GPU",
    "a second call of train()": "Start each training as a run of its own",
}


class FaultTolerantMixin(HubUploads):
    """Make a subclass of ``transformers.Trainer`` fault tolerant. List the mixin first.

    A group does not know the others' tokens, so ``num_items_in_batch`` is its own count times the number of groups. The
    first batch shows whether a loss is divided by it, and whether it is multiplied by ``accelerator.num_processes``,
    ``args.world_size`` or ``dist.get_world_size()``. A stored or indirect factor is refused if it shows, and otherwise
    gives a warning and too small a gradient. Under ``--patch-trainers`` the first two mean the job, and any form is right.

    Example::

        class SFTTrainer(FaultTolerantMixin, trl.SFTTrainer):
            pass

    Args:
        manager: this rank's Manager. Default: one that is configured by the environment.
        batch: what happens to the batches of a group that is down. "constant": the other groups compute them. "wait": the
            other groups wait. "elastic": they are skipped. Default: ``fault_tolerance.batch`` of the run file, else
            "constant".
        split_turns: whether several groups may each compute some of one rank's accumulated batches. Pass True only if
            the script treats every batch alike, whatever its place in the accumulation. Default: only if the trainer,
            the model, the loss function and each ``on_substep_end`` are those of known libraries.
        share_evaluation: whether the groups share an evaluation that computes only the loss. With True, each group's code
            sees only some of the batches. Default: only if the model and the evaluation consist of library code.
        args, kwargs: passed to the trainer.

    Raises:
        SettingsError: a setting is not supported. The message names it.
    """

    _own_split = ""
    """Why this class needs its sampler to be split by index among fixed groups. Empty if it does not."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if transformers.Trainer in cls.__mro__[: cls.__mro__.index(FaultTolerantMixin)]:
            raise TypeError(
                f"list FaultTolerantMixin first in the bases of {cls.__name__}, or it has no effect"
            )

    def __init__(
        self,
        *args: Any,
        manager: Manager | None = None,
        batch: BatchMode | None = None,
        split_turns: bool | None = None,
        share_evaluation: bool | None = None,
        **kwargs: Any,
    ) -> None:
        require(Feature.TRAINER)
        warn_if_untested("transformers")
        warn_if_untested("accelerate")
        self._given_manager = manager
        self._given_batch = batch
        self._split_turns = split_turns
        self._share_evaluation = share_evaluation
        self._loaders: TrainerLoaders | None = None
        self._constant_steps: TrainerSteps | None = None
        """None unless the batch is constant."""
        self._job_totals: JobTotals | None = None
        """None if the batch is constant, where ``TrainerSteps`` does the counting."""
        self._script_seeding = seeding_now()
        """Trainer is about to set a seed of its own."""
        self._set_up = ExitStack()
        """Ends when the trainer has been constructed."""
        with self._set_up:
            super().__init__(*args, **kwargs)
        refuse(
            {
                "model_init": self.model_init,
                "device_map with several devices": self.is_model_parallel,
                f"DeepSpeed with {type(self).__name__}": self.is_deepspeed_enabled and self._own_split,
                "FSDP1": self.is_fsdp_enabled and not self.accelerator.is_fsdp2,
                "a model loaded with distributed_config": getattr(
                    self.model, "is_distributed_loading_by_transformers", False
                ),
                "parallelism_config": self.accelerator.parallelism_config,
            },
            _INSTEAD,
        )
        if self.args.push_to_hub:
            require(Feature.HUB)
        if self.is_deepspeed_enabled:
            require(Feature.TRAINER_DEEPSPEED)
        self.callback_handler = Callbacks(self.callback_handler, self._job, self._role)
        self._token_weights = TokenWeights(self, self._job.storage.warn)
        self._backward = self.accelerator.backward
        self.accelerator.backward = self._backward_in_step
        self._weight = 1.0
        self._loss = 0.0
        self._counted_step = 0
        """The Manager's step after this process's last step."""
        self._resume_from: str | None = None
        self._progress: dict[str, Any] = {}
        """The progress in ``_resume_from``, which the Manager gets once everything else is loaded.

        For a checkpoint of the stock Trainer it is empty until Trainer has loaded its state.
        """
        self._marks: dict[str, bool] = {}
        """Further entries for the progress of the checkpoint that is being saved."""
        self._ignore_keys_for_eval: list[str] | None = None
        self._staged_in: str | None = None
        """Stands in for ``output_dir`` while a checkpoint is written."""

    @property
    def manager(self) -> Manager:
        """This rank's Manager."""
        return self._job.manager

    # --- set-up ---

    def create_accelerator_and_postprocess(self) -> None:
        args = self.args
        refuse(
            {
                "FSDP1": args.fsdp and int(args.fsdp_config.get("version", 2)) != 2,
                "FSDP on XLA": args.fsdp and args.fsdp_config.get("xla"),
                "parallelism_config": args.parallelism_config,
                "auto_find_batch_size": args.auto_find_batch_size,
                "enable_jit_checkpoint": args.enable_jit_checkpoint,
                # A restarted group would keep its initial reference model.
                "sync_ref_model": getattr(args, "sync_ref_model", False),
                "ignore_data_skip": args.ignore_data_skip,
                "split_batches": args.accelerator_config.split_batches,
                "several GPUs in one process": args.n_gpu > 1,
                f"optim={args.optim.value}": any(
                    part in args.optim.value for part in ("lomo", "layerwise", "schedule_free")
                ),
            },
            _INSTEAD | {f"optim={args.optim.value}": "Choose another optimizer, such as adamw_torch"},
        )
        local_path(args.output_dir, "output_dir")
        super().create_accelerator_and_postprocess()
        hooks = TrainerHooks(self._save_unrequested, self._get_decisions, self._set_decisions)
        job = self._job = Job(self._given_manager, hooks)
        job.loss_collectives.trainer = self
        if self._own_split:  # Such a trainer treats its group as the job, and so must its subclasses.
            SIZES.disable(type(self).__name__, job.storage.warn)
            job.loss_collectives.stop()
        job.folders.add(args, "output_dir")
        job.services.peers.output_folder = os.fspath(args.output_dir)
        self._role = WriterRole(job)
        if args.should_save and not self._role.is_returning:
            # Trainer does this only in the writer's group.
            Path(args.output_dir).mkdir(parents=True, exist_ok=True)
        # In on_init_end, a callback would clear what a group that has started earlier has written.
        self._set_up.enter_context(self._role.asked_by(type(args)))
        self._shuffle_seed = ShuffleSeed(job)
        wait_for_group = self.accelerator.wait_for_everyone

        def wait_for_everyone() -> None:
            job.barrier()
            wait_for_group()

        self.accelerator.wait_for_everyone = wait_for_everyone

    def get_train_dataloader(self) -> Any:
        if self._loaders is not None and self._loaders.is_building:
            return super().get_train_dataloader()
        return self._training_loader()

    def _training_loader(self) -> StepLoader:
        job = self._job
        args = self.args
        if job.loader is not None:
            return job.loader
        seed = args.seed if args.data_seed is None else args.data_seed
        config = self.accelerator.dataloader_config
        virtual = VirtualLoaders(job, config, self._shuffle_seed, seed, self._shared_with_loaders)
        self._loaders = TrainerLoaders(self, virtual)
        loader = self._loaders.unsplit()
        if type(getattr(loader, "sampler", None)).__name__ == "RepeatSampler":
            raise SettingsError(
                f"{type(self).__name__} compares several completions of each prompt, which FaultTolerantMixin would "
                "split among the groups. For GRPO, use torchft_plus.rl.trl.GRPOTrainer"
            )
        return job.wrap_loader(
            loader,
            None if self._own_split else self._loaders.function(loader),
            accumulate=args.gradient_accumulation_steps,
            seed=seed,
            batch=cast("BatchMode | None", self._given_batch),
            default_batch="wait" if self._own_split else "constant",
            of_group=self._loaders.of_group,
            blocker=self._own_split,
            likely_blocker=one_turn_code.in_trainer(self),
            splits_turns=split_rule(self, self._split_turns),
        )

    def _shared_with_loaders(self) -> list[object]:
        data = [] if isinstance(self.train_dataset, IterableDataset) else [self.train_dataset]
        return [self, self.model, self.accelerator, self.args, self.state, self.processing_class, *data]

    def get_total_train_batch_size(self, args: Any) -> int:
        loader = self._job.loader
        ranks = self.manager.data_world_size() if loader is None else loader.world_size
        with SIZES.of_group():
            return super().get_total_train_batch_size(args) * ranks // args.world_size

    def _prepare_for_training(self, *args: Any, **kwargs: Any) -> Any:
        prepared = self._prepare_job(*args, **kwargs)
        if self._resume_from and not self._job.storage.from_peers:
            self._progress = trainer_interruption.reload_if_repeated(
                self, self._job, self._resume_from, self._progress
            )
        if self._resume_from and not self._job.storage.from_peers:  # That reload may have failed too.
            self._job.load_progress(self._progress)
        self._counted_step = self._initial_global_step = self.state.global_step
        self._take_over_batches()
        self._job.watch_unchanged_script()
        return prepared

    def _warn_of_steps_for_one_group(self, steps_per_epoch: int) -> None:
        """Some tools derive ``max_steps`` from the epochs and ``WORLD_SIZE``, which counts the ranks of one group."""
        args = self.args
        groups = self._training_loader().world_size // args.world_size
        steps = args.num_train_epochs * steps_per_epoch
        if groups > 1 and args.max_steps > 0 and math.isclose(args.max_steps, steps * groups, rel_tol=0.2):
            self._job.storage.warn(
                f"max_steps={args.max_steps} is {args.max_steps / steps_per_epoch:.1f} epochs of the {groups} groups, "
                f"although num_train_epochs is {args.num_train_epochs:g}. If it was computed from WORLD_SIZE, which covers "
                f"one group, set max_steps to {math.ceil(steps)}",
                Reservation(Code.STEPS_FOR_ONE_GROUP, "max_steps may have been computed for one group"),
            )

    def _take_over_batches(self) -> None:
        """Wrap methods on the instance, so that the versions of a subclass also run for further virtual ranks."""
        training_step, loader, weights = self.training_step, self._training_loader(), self._token_weights
        groups = loader.world_size // self.args.world_size
        self._replace_methods(floating_point_ops=CountedOnce(self.floating_point_ops))

        def train_on(model: Any, inputs: Any, num_items_in_batch: Any = None) -> torch.Tensor:
            if self.args.average_tokens_across_devices:
                self._job.loss_collectives.accept(num_items_in_batch)
            with self._job.micro_batch():
                return weights.run(partial(training_step, model, inputs), num_items_in_batch, groups)

        if loader.batch == "constant":
            self._constant_steps = TrainerSteps(self, self._job, train_on, weights.scale)
            self._replace_methods(
                training_step=self._train_constant_batch, get_batch_samples=self._draw_batches
            )
            return
        totals = self._job_totals = JobTotals(self.manager, self)

        def count_and_train_on(model: Any, inputs: Any, num_items_in_batch: Any = None) -> torch.Tensor:
            totals.count(inputs)
            return train_on(model, inputs, num_items_in_batch)

        self._replace_methods(training_step=count_and_train_on)

    def _replace_methods(self, **methods: Callable[..., Any]) -> None:
        for name, method in methods.items():
            setattr(self, name, method)

    def _prepare_job(self, *args: Any, **kwargs: Any) -> Any:
        job = self._job
        prepare = self.accelerator.prepare_optimizer
        self.accelerator.prepare_optimizer = lambda optimizer, **named: prepare(
            job.wrap_optimizer(optimizer), **named
        )
        for callback in self.callback_handler.callbacks:
            if isinstance(callback, ExportableState) and callback not in self._early_stoppers():
                job.send_state(
                    callback, lambda stateful: stateful.state().get("attributes", {}), _set_attributes
                )
        self._running_loss = RunningLoss(self.manager, self)
        self._schedule = SharedSchedule(self.manager, self.args)
        state = self.state
        self.manager.state.register_values(
            "log_history",
            lambda: [{key: _plain(value) for key, value in row.items()} for row in state.log_history],
            lambda rows: setattr(state, "log_history", rows),
            shared=False,
        )
        if self.is_deepspeed_enabled:
            with deepspeed.replicating(job, self.accelerator), deepspeed.loading_through(self._load_part):
                return super()._prepare_for_training(*args, **kwargs)
        cap_mb = self.args.ddp_bucket_cap_mb or None
        if self.is_fsdp_enabled:
            model, loader = super()._prepare_for_training(*args, **kwargs)
            self.model_wrapped = job.wrap_model(model, sharded=True, bucket_cap_mb=cap_mb)
            return self.model_wrapped, loader
        # Evaluation mode adds mixed precision and compilation, but not torch's DDP.
        model = self.accelerator.prepare_model(self.model, evaluation_mode=True)
        self.model_wrapped = job.wrap_model(
            model, bucket_cap_mb=cap_mb, broadcast_buffers=self.args.ddp_broadcast_buffers
        )
        return super()._prepare_for_training(*args, **kwargs)

    # --- the loop ---

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Train as ``Trainer.train`` does. ``resume_from_checkpoint=True`` starts from scratch if there is no checkpoint.

        Raises:
            SettingsError: this trainer has trained before, or the named folder is no checkpoint.
            StateError: no other group holds the state, and the checkpoint does not fit the script, or all are damaged.
            OSError: the last checkpoint could not be written by any group.
            GracefulExit: this group was asked to leave, or training ended before it had caught up.
        """
        refuse({"a second call of train()": self._job.models}, _INSTEAD)
        self._job.note_start(self.model, self._script_seeding)
        self._resume_from = self._find_own_checkpoint(resume_from_checkpoint)
        if self._resume_from is None and resume_from_checkpoint:
            self._resume_from = self._find_checkpoint(resume_from_checkpoint)
        # Trainer would read the checkpoint outside the methods that can fall back to the other groups.
        return super().train(None, *args, **kwargs)

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> Any:
        self._ignore_keys_for_eval = kwargs.get("ignore_keys_for_eval")
        if self._resume_from and not (self.is_fsdp_enabled or self.is_deepspeed_enabled):
            self._load_from_checkpoint(self._resume_from)
        has_progress = self._resume_from and self._progress
        if has_progress:  # Trainer derives its schedule from the loader before the progress is loaded.
            self._job.expect_progress(self._progress)
        loader = self._training_loader()
        self._replace_methods(get_train_dataloader=lambda: loader)
        if has_progress:
            self._shuffle_seed.load(self._progress)
        try:
            return super()._inner_training_loop(
                *args, **(kwargs | {"resume_from_checkpoint": self._resume_from})
            )
        except GracefulExit as leaving:
            self._job.leave(leaving)
            raise
        except Exception as error:
            self._job.raised(error)
            SIZES.explain(error)
            raise

    def _run_epoch(self, *args: Any, **kwargs: Any) -> None:
        job = self._job
        loader = self._training_loader()
        epoch = kwargs["epoch"]
        self.callback_handler.batches_per_epoch = kwargs["steps_in_epoch"]
        loader.set_epoch(epoch)
        while True:  # After a refused step, Trainer's loop is entered again at the run's position.
            if self.manager.current_step() < self.state.max_steps:
                job.locate()
            self._follow_run()
            trainer_interruption.repeat(self, job, self._ignore_keys_for_eval)
            if self.manager.current_step() >= self.state.max_steps:
                self.control.should_training_stop = True
            if self.control.should_training_stop or loader.epoch > epoch:
                return
            if self._constant_steps is None:
                self._batches = job.batches()
            else:
                self._constant_steps.epoch_begins()
            self.control.should_epoch_stop = False
            length = _EpochLength(kwargs["steps_in_epoch"])
            with replaced(self, get_batch_samples=length.counting(self.get_batch_samples)):
                position = {"steps_in_epoch": length, "steps_trained_in_current_epoch": 0}
                super()._run_epoch(*args, **(kwargs | position))
            if not job.refused:
                return
            kwargs["resume_from_checkpoint"] = None

    def _draw_batches(self, *args: Any, **kwargs: Any) -> Any:
        def step_begins() -> None:
            self._follow_run()
            self.control = self.callback_handler.begin_step(self.args, self.state, self.control)

        assert self._constant_steps is not None
        batches, items = self._constant_steps.draw(step_begins)
        if self._constant_steps.step is not None and self._constant_steps.step.counts:
            short_steps.note_step(self._job, len(batches))
        self.control.should_epoch_stop |= not batches
        return batches, items

    def _train_constant_batch(self, *args: Any, **kwargs: Any) -> torch.Tensor:
        assert self._constant_steps is not None
        loss = self._constant_steps.training_step(*args, **kwargs)
        self._counted_step = self.manager.current_step()
        return loss

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: Any) -> Any:
        if self._constant_steps is not None:
            return super().get_batch_samples(on_device(epoch_iterator, self.accelerator), num_batches, device)
        loader = self._training_loader()
        batches = []
        for batch in self._batches:
            batches.append(batch)
            if loader.ends_step:
                break
        self.control.should_epoch_stop |= not batches
        if batches:
            self._follow_run()
        if self._job.holds_state:
            short_steps.note_step(self._job, len(batches))
        batches, items = super().get_batch_samples(on_device(batches, self.accelerator), len(batches), device)
        if batches:
            self._set_weight(1.0)
            self._loss = 0.0
        return batches, items

    def _set_weight(self, tokens: float) -> None:
        """Weight this group's gradients by the number that its loss is divided by."""
        self._weight = tokens or 1e-9  # With weight 0 the batches would be repeated.
        self.manager.set_weight(self._weight)

    def training_step(self, model: Any, *args: Any, **kwargs: Any) -> Any:
        if self._constant_steps is not None:
            return super().training_step(model, *args, **kwargs)
        last = model.require_backward_grad_sync = self.accelerator.sync_gradients
        super().training_step(model, *args, **kwargs)
        return self._job_loss(last)

    def _job_loss(self, last: bool) -> torch.Tensor:
        """Return the job's average loss for the last batch of a step, and 0 for the others. Trainer adds them up."""
        averages = self.manager.scalar_averages
        loss = averages["loss"] / averages["weight"] if last and averages else 0.0
        return torch.full((), loss, device=self.args.device)

    def _skip_batch(self) -> torch.Tensor:
        """Replace ``training_step`` in a group that is catching up, whose gradients would not count."""
        last = self.accelerator.sync_gradients
        if last:
            if self.accelerator.scaler is not None:  # A scaler creates its state on first use.
                self.accelerator.scaler.scale(torch.zeros((), device=self.args.device))
            self.manager.should_commit()
            self._step_finished()
        return self._job_loss(last)

    def _backward_in_step(self, loss: torch.Tensor, **kwargs: Any) -> None:
        if not self._job.models:
            raise SettingsError(
                f"{type(self).__name__} runs a backward outside Trainer's training loop, which torchft_plus extends: use "
                "the inherited train() and _inner_training_loop(), or port its loop to torchft_plus's Accelerator"
            )
        # First, because a collective would explain why the loss has asked for the world size.
        self._job.loss_collectives.forward_ended([loss])
        self._token_weights.observe(loss)
        tokens, factor = self._token_weights.scale()
        loss = loss if factor == 1 else loss * factor
        if self._constant_steps is not None:
            self._constant_steps.backward(tokens, partial(self._backward, loss, **kwargs))
            return
        if tokens is not None and tokens != self._weight:
            self._set_weight(tokens)
        self._loss += loss.detach().float()
        if not self.accelerator.sync_gradients:
            self._backward(loss, **kwargs)
            return
        self.manager.average_scalars({"loss": self._loss * self._weight, "weight": self._weight})
        self._job.services.step.notes.add_loss(self._loss * self._weight, self._weight)
        if self._job_totals is not None:
            self._job_totals.offer()
        self._job.before_backward()
        self._backward(loss, **kwargs)
        self._step_finished()

    def _step_finished(self) -> None:
        self._job.after_backward()
        if self._job_totals is not None:
            self._job_totals.step_finished()
        self._counted_step = self.manager.current_step()

    def _follow_run(self) -> None:
        """Move Trainer's counters to the run's step, which differs in a group that has restarted or fallen behind."""
        self._schedule.check()
        step = self.manager.current_step()
        if step != self._counted_step:
            if self._running_loss.received_at != step:
                self._initial_global_step += step - self._counted_step
                self._add_unlogged_loss()
                self._globalstep_last_logged = step
            self._counted_step = step
            self.state.epoch = self.callback_handler.epochs_done()
        self.state.global_step = step

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Log as ``Trainer.log`` does. The gradient norm and the validation loss also go to the dashboard."""
        super().log(logs, *args, **kwargs)
        if not (self.is_in_train and self._job.holds_state) or self._job.services.settings.group_rank:
            return
        step = self.state.global_step
        # Reading a tensor would wait for the GPU, so only what Trainer has read already is passed on.
        if isinstance(norm := logs.get("grad_norm"), float):
            self.manager.events.emit("metrics", step=step, grad_norm=norm)
        if isinstance(loss := logs.get("eval_loss"), float):
            self.manager.events.emit("validated", step=step, loss=loss)

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate as ``Trainer.evaluate`` does. The loss is weighted by tokens as in the stock job."""
        with evaluating(self, self._job.groups):
            return super().evaluate(*args, **kwargs)

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        """Predict as ``Trainer.predict`` does. Each group computes all predictions."""
        with evaluating(self, self._job.groups):
            return super().predict(*args, **kwargs)

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        if not self._job.up_to_date:
            self._job.locate()  # for eval_on_start
        if not self._job.holds_state:
            return None
        with (
            trainer_interruption.interruptible(self, self._job),
            self.manager.busy("validating"),
            evaluating(self, self._job.groups),
            sharing_evaluations(self, self._job.services, self._job.groups, self._share_evaluation),
        ):
            return super()._evaluate(*args, **kwargs)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        job = self._job
        trainer_interruption.repeat(self, job, self._ignore_keys_for_eval)  # No epoch may have been left.
        job.finish()
        best = retried(self._best_checkpoint, self.args.output_dir)
        if self.args.save_total_limit == 1 and self.state.best_global_step:
            job.barrier()  # The writer is about to delete all other checkpoints.
            last = Path(self.args.output_dir, f"{_PREFIX}{self.state.global_step}")
            if best and last != Path(best):
                job.services.saves.files.pruned(str(last))
        self.state.best_model_checkpoint = best
        if not self.manager.is_writer_group():
            # This group may have to save the final model, but must not delete checkpoints.
            if best and self.args.load_best_model_at_end:
                self._load_best_model()
            self.state.best_model_checkpoint = None
        finalize = transformers.Trainer._finalize_training  # pyright: ignore[reportPrivateUsage]
        if "_initial_global_step" not in finalize.__code__.co_names:
            self._extend_loss_to_all_steps()
        output = super()._finalize_training(*args, **kwargs)
        self.state.best_model_checkpoint = best
        return output

    def _extend_loss_to_all_steps(self) -> None:
        """Older versions of Trainer divide the sum of this process's losses by the steps of the whole run."""
        steps = self.state.global_step
        self._add_unlogged_loss()
        self._total_loss_scalar = self._total_loss_scalar * steps / max(steps - self._initial_global_step, 1)

    def _add_unlogged_loss(self) -> None:
        self._total_loss_scalar += self._tr_loss.item()
        self._tr_loss.zero_()

    def _load_best_model(self) -> None:
        with self._job.storage.within_group():
            super()._load_best_model()

    def _best_checkpoint(self, saving: Path | None = None) -> str | None:
        """Return the best checkpoint that exists or is ``saving``. An earlier writer may have saved it, or failed to."""
        step = self.state.best_global_step
        if not step:
            return None
        folders = checkpoint_folder.numbered(Path(self.args.output_dir), _PREFIX)
        is_saved = step in folders and strict_paths.exists(folders[step] / _STATE_FILE)
        if is_saved and not checkpoint_folder.is_unrequested(folders[step]):
            return str(folders[step])
        folders = {number: path for number, path in folders.items() if number <= self.state.global_step}
        # Trainer also takes a step for the best at which it only evaluates, and then keeps the earlier checkpoint.
        was_due = self.args.save_strategy != "steps" or step % self.state.save_steps == 0
        is_lost = was_due and self.args.load_best_model_at_end
        candidates = folders | ({self.state.global_step: saving} if saving else {})
        best = (self._best_by_log(candidates) if is_lost else None) or _noted_as_best(folders)
        if self.args.load_best_model_at_end and self._job.finished:
            self._job.storage.warn(
                f"the best step was {step}, but its checkpoint is missing, so the final model is "
                f"{best or 'that of the last step'}"
            )
        return best

    def _best_by_log(self, folders: dict[int, Path]) -> str | None:
        """Return the folder whose step has the best logged metric. Of equal ones, Trainer keeps the first."""
        key = "eval_" + (self.args.metric_for_best_model or "").removeprefix("eval_")
        sign = -1 if self.args.greater_is_better else 1
        ranked: list[tuple[float, int]] = [
            (sign * row[key], row["step"])
            for row in self.state.log_history
            if key in row and row["step"] in folders and not math.isnan(row[key])
        ]
        return str(folders[min(ranked)[1]]) if ranked else None

    def _get_decisions(self) -> list[Any]:
        counters = [stopper.early_stopping_patience_counter for stopper in self._early_stoppers()]
        return [_plain(self.state.best_metric), self.state.best_global_step, counters]

    def _set_decisions(self, decisions: list[Any]) -> None:
        self.state.best_metric, self.state.best_global_step, counters = decisions
        for callback, counter in zip(self._early_stoppers(), counters, strict=True):
            callback.early_stopping_patience_counter = counter

    def _early_stoppers(self) -> list[EarlyStoppingCallback]:
        return [
            callback
            for callback in self.callback_handler.callbacks
            if isinstance(callback, EarlyStoppingCallback)
        ]

    # --- one writer ---

    def is_world_process_zero(self) -> bool:
        """Return whether this process is the job's writer. The role moves when its group dies."""
        return self._role.is_writer

    # --- saving ---

    @property
    def _is_over(self) -> bool:
        job = self._job
        return job.finished or job.stopping or 0 < self.state.max_steps <= self.manager.current_step()

    def save_model(self, output_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        """Save the model if this is the writer group. After training the others wait, and one takes over if it fails."""
        storage = self._job.storage
        write_files = partial(super().save_model, output_dir, *args, **kwargs)
        if storage.active:  # It is part of a checkpoint or an upload.
            with storage.together() if self._staged_in else nullcontext():
                write_files()
            return

        def write(save: RunningSave) -> None:
            save.resumable = False
            write_files()
            if save.is_writer and self._is_over:  # The folder may also hold checkpoints.
                files = filter(strict_paths.is_file, strict_paths.glob(folder, "*"))
                save.paths = [os.path.abspath(file) for file in files]

        folder = local_path(output_dir or self.args.output_dir, "the folder of save_model()")
        self._save_output(os.path.relpath(folder, self.args.output_dir), write)

    def _save_output(self, name: str, write: Callable[[RunningSave], object]) -> None:
        misuse = "With FSDP2 or ZeRO stage 3, call save_model and push_to_hub on every rank"
        is_sharded = self.is_fsdp_enabled or deepspeed.splits_weights(self.accelerator)
        options = {"misuse": misuse} if is_sharded else {"local": True}
        self._job.storage.save(name, write, self._is_over, **options)
        self.state.is_world_process_zero = self.manager.is_writer()  # A last save can move the role.

    def _save_unrequested(self) -> None:
        """Save a checkpoint that the stock job lacks. It replaces none of another run, and causes no pruning."""
        job = self._job
        step = self.state.global_step
        target = Path(self.args.output_dir, f"{_PREFIX}{step}")
        progress = self.manager.progress()

        def look() -> list[bool]:
            with suppress(OSError):
                return [strict_paths.exists(target), checkpoint_folder.holds_progress(target, progress)]
            return [True, False]  # Another run's checkpoint may be there.

        exists, is_own = job.services.group.from_leader(look)
        every = self.state.save_steps if self.args.save_strategy == "steps" else 0
        is_due = every > 0 and step % every == 0
        with ExitStack() as stack:
            if not (is_own or is_due):
                stack.enter_context(replaced(self, _marks={checkpoint_folder.UNREQUESTED: True}))
            if exists and not (is_own or is_due):
                aside = target.parent / OWN_FOLDER / f"left-{progress['quorum_id']}"
                stack.enter_context(replaced(self, _staged_in=str(aside)))
                job.storage.warn(
                    f"{target} belongs to another run, so this one saves in {aside / target.name}"
                )
            self._save_checkpoint(self.model, None)

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        storage = self._job.storage
        state = self.state
        target = Path(self._get_output_dir(trial), f"{_PREFIX}{state.global_step}")
        staging, write_files = storage.staging(target), partial(super()._save_checkpoint, model, trial)
        is_best = state.best_global_step == state.global_step
        control = self.control
        marks = self._marks | self._job.interruption()
        best: str | None = None
        # It may take the save over when the next step has changed these.
        if not self.manager.is_writer_group():
            state, control = copy.deepcopy((state, control))

        def write(save: RunningSave) -> None:
            with replaced(self, state=state, control=control):
                write_as_requested(save)
            self.state.best_model_checkpoint = best

        def write_as_requested(save: RunningSave) -> None:
            nonlocal best
            save.resumable = not self.args.save_only_model
            state.is_world_process_zero = save.is_writer  # This group may just have taken over.
            best = str(target) if is_best else self._best_checkpoint(target)
            self._staged_in = str(staging.path)
            try:
                with ExitStack() as stack, storage.together():
                    if save.is_writer:
                        stack.enter_context(standing_in(staging.path, target.parent, target.name))
                        stack.enter_context(self._shown_to_subclass(staging))
                    write_files()
            finally:
                self._staged_in = None
                state.best_model_checkpoint = best
            if save.is_writer:
                folder = staging.path / target.name
                # Trainer has looked for the best in the wrong place.
                state.save_to_json(str(folder / _STATE_FILE))
                checkpoint_folder.write_progress(folder, save.progress | self._shuffle_seed.saved() | marks)

        def surplus() -> list[Path]:
            limit = self.args.save_total_limit
            return checkpoint_folder.surplus(target, _PREFIX, limit, Path(best) if best else None)

        if not self.args.save_only_model:
            named_start_of(self.manager).saving(target, self.manager.last_commit())
        earlier_best = self.state.best_model_checkpoint
        written = storage.save_staged(
            target.name,
            staging,
            write,
            self._is_over,
            entry=target.name,
            after_commit=lambda: self.args.push_to_hub and self._push_checkpoint(target),
            surplus=surplus,
            resumes_by_itself=True,
            decides_output=is_best and self.args.load_best_model_at_end,
        )
        if not written:
            self.state.best_model_checkpoint = earlier_best

    @contextmanager
    def _shown_to_subclass(self, staging: Staging) -> Generator[None]:
        """Let the code after a subclass's ``super()._save_checkpoint()`` find the checkpoint under its final name."""
        stock = transformers.Trainer._save_checkpoint  # pyright: ignore[reportPrivateUsage]
        if super()._save_checkpoint.__func__ is stock:
            yield
            return
        with ExitStack() as stack:

            def save_and_show(*args: Any, **kwargs: Any) -> None:
                stock(*args, **kwargs)
                stack.enter_context(staging.previewed(staging.path / staging.target.name))

            with replaced(transformers.Trainer, _save_checkpoint=save_and_show):
                yield

    def _get_output_dir(self, trial: Any) -> str:
        return self._staged_in or super()._get_output_dir(trial)

    def _save_optimizer_and_scheduler(self, *args: Any, **kwargs: Any) -> None:
        with plain_optimizers(self.accelerator), failing_together(self._job.storage, transformers.trainer):
            super()._save_optimizer_and_scheduler(*args, **kwargs)

    # --- loading ---

    def _find_own_checkpoint(self, wanted: object) -> str | None:
        """Return the newest checkpoint that an autosave has noted, unless the script asks for one that is as new."""
        run_checkpoints = self._job.services.resuming.run_checkpoints
        own = run_checkpoints.noted_checkpoints()
        asked_step = _step_in_name(str(wanted))
        if not own or wanted is True or (asked_step is not None and asked_step >= next(iter(own.values()))):
            return None

        def check(name: str) -> None:
            complete_update(Path(name))
            self._progress = checkpoint_folder.read_progress(Path(name))
            run_checkpoints.require_noted(self._progress)

        return self._job.storage.resume(check, own.keys, step_of=own.get)

    def _find_checkpoint(self, wanted: bool | str | os.PathLike[str]) -> str | None:
        """Return the checkpoint that is named, or the newest intact one. None means a new run, or the peers' state."""
        parent = Path(self.args.output_dir) if isinstance(wanted, bool) else None
        named = None if isinstance(wanted, bool) else str(local_path(wanted, "resume_from_checkpoint"))

        def find() -> list[Path]:
            return list(checkpoint_folder.numbered(Path(self.args.output_dir), _PREFIX).values())

        def check(name: str) -> None:
            folder = Path(name)
            complete_update(folder)
            if parent is None and not strict_paths.exists(folder / _STATE_FILE):
                raise SettingsError(
                    f"resume_from_checkpoint is {name!r}, which is not a folder with a {_STATE_FILE}"
                )
            self._progress = self._read_progress(folder)

        return self._job.storage.resume(
            check,
            find,
            parent,
            named,
            checkpoint_folder.head_in,
            _step_in_name,
            [os.fspath(self.args.output_dir)],
        )

    def _read_progress(self, folder: Path) -> dict[str, Any]:
        """Return the progress in an intact checkpoint. The stock Trainer's has none."""
        progress: dict[str, Any] = {}
        if strict_paths.exists(folder / PROGRESS_FILE):
            progress = checkpoint_folder.read_progress(folder)
        else:
            checkpoint_folder.check_unlisted(folder)
        # Without the optimizer's state, Trainer would resume and not say so. It writes its own state last.
        parts = ["global_step*"] if self.is_deepspeed_enabled else ["optimizer*", "scheduler.pt"]
        needed = [_STATE_FILE] if self.args.save_only_model else [_STATE_FILE, *parts]
        if missing := [pattern for pattern in needed if not any(strict_paths.glob(folder, pattern))]:
            has_other_optimizer = any(
                strict_paths.glob(folder, "optimizer*" if self.is_deepspeed_enabled else "global_step*")
            )
            has_random_state = any(strict_paths.glob(folder, "rng_state*"))
            if _STATE_FILE not in missing and (has_other_optimizer or not has_random_state):
                raise CheckpointMismatch(
                    f"{folder} has no {missing[0]}, because it was saved with another save_only_model or deepspeed: "
                    "resume with those settings, or load its weights with from_pretrained, and train with another output_dir"
                )
            raise StateError(f"{missing[0]} is missing")
        if not any(strict_paths.rglob(folder, "*model*")):
            raise StateError("the weights are missing")
        if self._own_split and not progress:
            raise SettingsError(
                f"{folder} was not written by torchft_plus, and {type(self).__name__} splits its data in another way than "
                "the stock trainer: load the weights with from_pretrained, and train with another output_dir"
            )
        deepspeed.refuse_other_ranks(self.accelerator, folder)
        return progress

    def _load_part(self, checkpoint: str | None, load: Callable[[], object]) -> bool:
        if checkpoint is None or checkpoint != self._resume_from or self.manager.started:
            load()
            return True

        def load_and_check() -> None:
            load()
            # Trainer skips missing files, as those of a pruned checkpoint.
            os.stat(Path(checkpoint, _STATE_FILE))

        return self._job.storage.load_more(checkpoint, load_and_check)

    def _init_training_state(
        self,
        max_steps: int,
        num_update_steps_per_epoch: int,
        num_train_epochs: int,
        resume_from_checkpoint: str | None,
        trial: Any,
    ) -> Any:
        self._warn_of_steps_for_one_group(num_update_steps_per_epoch)
        self._job.announce(max_steps, self.args.per_device_train_batch_size)
        initialize = partial(
            super()._init_training_state, max_steps, num_update_steps_per_epoch, num_train_epochs
        )
        checkpoint = resume_from_checkpoint
        results = []

        def load() -> None:
            results.append(initialize(checkpoint, trial))
            if checkpoint and not self._progress:
                folder = Path(checkpoint)
                entry = stock_entry(self, self._training_loader(), folder, num_update_steps_per_epoch)
                self._progress = self._job.progress_at(self.state.global_step, entry)

        if self._load_part(checkpoint, load):
            return results[0]
        return initialize(None, trial)

    def _load_from_checkpoint(self, checkpoint: str, *args: Any, **kwargs: Any) -> None:
        self._load_part(checkpoint, partial(super()._load_from_checkpoint, checkpoint, *args, **kwargs))

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        with plain_optimizers(self.accelerator):
            self._load_part(checkpoint, partial(super()._load_optimizer_and_scheduler, checkpoint))

    def _load_scaler(self, checkpoint: str | None) -> None:
        self._load_part(checkpoint, partial(super()._load_scaler, checkpoint))

    def _load_rng_state(self, checkpoint: str | None) -> None:
        if checkpoint is not None and not self._job.storage.from_peers:
            # The writer may have pruned it.
            with suppress(FileNotFoundError), revealing_errors(checkpoint, retries=True):
                super()._load_rng_state(checkpoint)


class Trainer(FaultTolerantMixin, transformers.Trainer):
    """A fault-tolerant replacement for ``transformers.Trainer``. See ``FaultTolerantMixin``."""


class _EpochLength(int):
    """Trainer's ``steps_in_epoch``, which also equals the number of the last batch of each step.

    Older versions of Trainer end a step with fewer batches only if their count of batches equals this number. But the
    count starts at 0 when a group joins within an epoch, and a stream has no length.
    """

    _drawn = 0
    __hash__ = int.__hash__

    def __eq__(self, count: object) -> bool:
        return count == self._drawn

    def counting(self, get_batch_samples: Callable[..., Any]) -> Callable[..., Any]:
        """Return a ``get_batch_samples`` that tells this object where each step ends."""

        def draw(*args: Any, **kwargs: Any) -> Any:
            batches, items = get_batch_samples(*args, **kwargs)
            self._drawn += len(batches)
            return batches, items

        return draw


def _step_in_name(checkpoint: str) -> int | None:
    number = Path(checkpoint).name.removeprefix(_PREFIX)
    return int(number) if number.isdecimal() else None


def _noted_as_best(folders: dict[int, Path]) -> str | None:
    """Return the best checkpoint according to the first intact one of ``folders``, if it exists. Raises OSError."""
    for folder in folders.values():
        with suppress(FileNotFoundError, ValueError):
            noted = json.loads((folder / _STATE_FILE).read_text()).get("best_model_checkpoint")
            return noted if noted and strict_paths.is_dir(noted) else None
    return None


def _set_attributes(callback: object, attributes: dict[str, Any]) -> None:
    for name, value in attributes.items():
        setattr(callback, name, value)


def _plain(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else value
