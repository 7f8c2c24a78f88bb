"""Fault tolerance for Hugging Face's ``Trainer`` and its subclasses."""

from __future__ import annotations

import copy
import json
import logging
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import transformers
from transformers.trainer_callback import CallbackHandler, EarlyStoppingCallback

from torchft_plus.integrations.job import PROGRESS_FILE, Job
from torchft_plus.integrations.sharding import plain_optimizers
from torchft_plus.integrations.support import check_version, refuse
from torchft_plus.manager.settings import SettingsError
from torchft_plus.torchft_api.manager import Manager

logger = logging.getLogger(__name__)

_STATE_FILE = "trainer_state.json"
"""Trainer writes this file last, so a checkpoint is complete if it can be parsed."""
_Base: Any = object
"""A placeholder for the trainer class that follows the mixin in the MRO."""


class FaultTolerantMixin(_Base):
    """Make a subclass of ``transformers.Trainer`` fault tolerant. List the mixin first.

    Example::

        class SFTTrainer(FaultTolerantMixin, trl.SFTTrainer):
            pass

    Args:
        manager: this rank's Manager. Default: one that is configured by the environment.
        args, kwargs: passed to the trainer.

    Raises:
        SettingsError: a setting is not supported. The message names it.
    """

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if transformers.Trainer in cls.__mro__[: cls.__mro__.index(FaultTolerantMixin)]:
            raise TypeError(
                f"list FaultTolerantMixin first in the bases of {cls.__name__}, or it has no effect"
            )

    def __init__(self, *args: Any, manager: Manager | None = None, **kwargs: Any) -> None:
        check_version("transformers")
        check_version("accelerate")
        self._given_manager = manager
        super().__init__(*args, **kwargs)
        refuse(
            {
                "model_init": self.model_init,
                "device_map with several devices": self.is_model_parallel,
                "DeepSpeed": self.is_deepspeed_enabled,
                "FSDP1": self.is_fsdp_enabled and not self.accelerator.is_fsdp2,
                "a model loaded with distributed_config": self.is_distributed_loading_by_transformers,
                "parallelism_config": self.accelerator.parallelism_config,
            }
        )
        self.callback_handler = _Callbacks(self.callback_handler, self._job)
        self._backward, self.accelerator.backward = self.accelerator.backward, self._backward_in_step
        self._weight, self._loss = 1.0, 0.0
        self._counted_step = 0
        """The Manager's step after this process's last step."""

    @property
    def manager(self) -> Manager:
        """This rank's Manager."""
        return self._job.manager

    # --- set-up ---

    def create_accelerator_and_postprocess(self) -> None:
        args = self.args
        refuse(
            {
                "deepspeed": args.deepspeed,
                "FSDP1": args.fsdp and int(args.fsdp_config.get("version", 2)) != 2,
                "FSDP on XLA": args.fsdp and args.fsdp_config.get("xla"),
                "parallelism_config": args.parallelism_config,
                "auto_find_batch_size": args.auto_find_batch_size,
                "enable_jit_checkpoint": args.enable_jit_checkpoint,
                "push_to_hub": args.push_to_hub,
                # A restarted group would keep its initial reference model.
                "sync_ref_model": getattr(args, "sync_ref_model", False),
                "ignore_data_skip": args.ignore_data_skip,
                "split_batches": args.accelerator_config.split_batches,
                "several GPUs in one process (start one rank for each)": args.n_gpu > 1,
                f"optim={args.optim.value}": any(
                    part in args.optim.value for part in ("lomo", "layerwise", "schedule_free")
                ),
            }
        )
        super().create_accelerator_and_postprocess()
        self._job = Job(self._given_manager)

    def get_train_dataloader(self) -> Any:
        if self._job.loader is None:
            # Keep Accelerate from wrapping the loader: its wrapper reads ahead, and splits by the group's ranks.
            self.accelerator.prepare_data_loader = lambda loader, **_: loader
            try:
                loader = super().get_train_dataloader()
            finally:
                del self.accelerator.prepare_data_loader
            if type(getattr(loader, "sampler", None)).__name__ == "RepeatSampler":
                raise SettingsError(
                    f"{type(self).__name__} compares several completions of each prompt, which FaultTolerantMixin would "
                    "split among the groups. For GRPO, use torchft_plus.rl.trl.GRPOTrainer"
                )
            args = self.args
            seed = args.seed if args.data_seed is None else args.data_seed
            self._job.wrap_loader(loader, accumulate=args.gradient_accumulation_steps, seed=seed)
        return self._job.loader

    def get_total_train_batch_size(self, args: Any) -> int:
        return super().get_total_train_batch_size(args) * self.manager.data_world_size() // args.world_size

    def _prepare_for_training(self, *args: Any, **kwargs: Any) -> Any:
        job = self._job
        prepare = self.accelerator.prepare_optimizer
        self.accelerator.prepare_optimizer = lambda one, **named: prepare(job.wrap_optimizer(one), **named)
        job.share_decisions(self._get_decisions, self._set_decisions)
        job.save_on_stop = lambda: self._save_checkpoint(self.model, None)
        # If these functions referred to the trainer, its scheduler would count as registered.
        state = self.state
        self.manager.state.register_values(
            "log_history",
            lambda: [{key: _plain(value) for key, value in row.items()} for row in state.log_history],
            lambda rows: setattr(state, "log_history", rows),
            shared=False,
        )
        cap_mb = self.args.ddp_bucket_cap_mb or None
        if self.is_fsdp_enabled:
            model, loader = super()._prepare_for_training(*args, **kwargs)
            self.model_wrapped = job.wrap_model(model, sharded=True, bucket_cap_mb=cap_mb)
            return self.model_wrapped, loader
        # Evaluation mode adds mixed precision and compilation, but not torch's DDP.
        model = self.accelerator.prepare_model(self.model, evaluation_mode=True)
        self.model_wrapped = job.wrap_model(model, bucket_cap_mb=cap_mb)
        return super()._prepare_for_training(*args, **kwargs)

    # --- the loop ---

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Train as ``Trainer.train`` does. ``resume_from_checkpoint=True`` starts from scratch if there is no checkpoint.

        Raises:
            SettingsError: this trainer has trained before, or the checkpoint was not written by it.
            GracefulExit: this group was asked to leave, or training ended before it had caught up.
        """
        refuse({"a second call of train()": self._job.models})
        folder = None
        if resume_from_checkpoint:
            folder = self.manager.ranks.exchange("resume", self._find_checkpoint(resume_from_checkpoint))[0]
        if folder:
            self.manager.load_progress(json.loads(Path(folder, PROGRESS_FILE).read_text()))
        self._counted_step = self.manager.current_step()
        return super().train(folder, *args, **kwargs)

    def _run_epoch(self, *args: Any, **kwargs: Any) -> None:
        job, loader, epoch = self._job, self.get_train_dataloader(), kwargs["epoch"]
        loader.set_epoch(epoch)
        while True:  # After a refused step, Trainer's loop is entered again at the run's position.
            if self.manager.current_step() < self.state.max_steps:
                job.locate()
            self._follow_run()
            if self.manager.current_step() >= self.state.max_steps:
                self.control.should_training_stop = True
            if self.control.should_training_stop or loader.epoch > epoch:
                return
            self._batches = job.batches()
            self.control.should_epoch_stop = False
            super()._run_epoch(*args, **(kwargs | {"steps_trained_in_current_epoch": 0}))
            if not job.refused:
                return
            kwargs["resume_from_checkpoint"] = None

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: Any) -> Any:
        loader, batches = self.get_train_dataloader(), []
        for batch in self._batches:
            batches.append(batch)
            if loader.ends_step:
                break
        self.control.should_epoch_stop |= not batches
        if batches:
            self._follow_run()
        batches, items = super().get_batch_samples(iter(batches), len(batches), device)
        if batches:
            weighted = self.args.average_tokens_across_devices and self.loss_is_scaled_for_ga is not False
            self._set_weight(float(items) if weighted and items is not None else 1.0)
            self._loss = 0.0
        return batches, items

    def _set_weight(self, tokens: float) -> None:
        """Weight this group's gradients by the number that its loss is divided by."""
        self._weight = tokens or 1e-9  # With weight 0 the batches would be repeated.
        self.manager.set_weight(self._weight)

    def training_step(self, model: Any, *args: Any, **kwargs: Any) -> Any:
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
        self._loss += loss.detach().float()
        if not self.accelerator.sync_gradients:
            self._backward(loss, **kwargs)
            return
        self.manager.average_scalars({"loss": self._loss * self._weight, "weight": self._weight})
        self._job.before_backward()
        self._backward(loss, **kwargs)
        self._step_finished()

    def _step_finished(self) -> None:
        self._job.after_backward()
        self._counted_step = self.manager.current_step()

    def _follow_run(self) -> None:
        """Move Trainer's counters to the run's step, which differs in a group that has restarted or fallen behind."""
        step, loader = self.manager.current_step(), self.get_train_dataloader()
        if step != self._counted_step:
            self._initial_global_step += step - self._counted_step
            self._total_loss_scalar += self._tr_loss.item()
            self._tr_loss.zero_()
            self._counted_step = self._globalstep_last_logged = step
            self.state.epoch = loader.epoch + loader.batches_done / len(loader)
        self.state.global_step = step

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        self._job.locate()  # for eval_on_start
        if not self._job.holds_state:
            return None
        with self.manager.busy("validating"):
            return super()._evaluate(*args, **kwargs)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        self._job.finish()
        # Other groups must not read checkpoints, which the writer may still be writing or deleting.
        self.state.best_model_checkpoint = self._best_checkpoint() if self.manager.is_writer_group() else None
        return super()._finalize_training(*args, **kwargs)

    def _best_checkpoint(self) -> str | None:
        """Return the best checkpoint. Trainer notes it only when it saves, and an earlier writer may have saved it."""
        state = self.state
        folder = Path(self.args.output_dir, f"checkpoint-{state.best_global_step}")
        if (folder / _STATE_FILE).exists():
            return str(folder)
        if state.best_global_step and self.args.load_best_model_at_end:
            logger.warning(
                "the best step was %d, but its checkpoint is missing or incomplete, so the final model is %s",
                state.best_global_step,
                state.best_model_checkpoint or "that of the last step",
            )
        return state.best_model_checkpoint

    def _get_decisions(self) -> list[Any]:
        counters = [one.early_stopping_patience_counter for one in self._early_stoppers()]
        return [_plain(self.state.best_metric), self.state.best_global_step, counters]

    def _set_decisions(self, decisions: list[Any]) -> None:
        self.state.best_metric, self.state.best_global_step, counters = decisions
        for callback, counter in zip(self._early_stoppers(), counters, strict=True):
            callback.early_stopping_patience_counter = counter

    def _early_stoppers(self) -> list[EarlyStoppingCallback]:
        return [one for one in self.callback_handler.callbacks if isinstance(one, EarlyStoppingCallback)]

    # --- one writer ---

    def is_world_process_zero(self) -> bool:
        """Return whether this process is the job's writer. The role moves when its group dies."""
        return self.manager.is_writer()

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save the model if this is the writer group."""
        if self.manager.is_writer_group():
            super().save_model(*args, **kwargs)

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        manager = self.manager
        if not manager.is_writer_group():
            return
        with manager.busy("saving"):
            if manager.is_writer():
                folder = Path(self.args.output_dir, f"checkpoint-{self.state.global_step}")
                folder.mkdir(parents=True, exist_ok=True)
                (folder / _STATE_FILE).unlink(missing_ok=True)
                (folder / PROGRESS_FILE).write_text(json.dumps(manager.progress()))
            self.accelerator.wait_for_everyone()  # No rank may write to a folder that still looks complete.
            super()._save_checkpoint(model, trial)
        if not self.args.save_only_model:
            manager.disk_saved(manager.last_commit())

    def _save_optimizer_and_scheduler(self, *args: Any, **kwargs: Any) -> None:
        with plain_optimizers(self.accelerator):
            super()._save_optimizer_and_scheduler(*args, **kwargs)

    def _load_optimizer_and_scheduler(self, *args: Any, **kwargs: Any) -> None:
        with plain_optimizers(self.accelerator):
            super()._load_optimizer_and_scheduler(*args, **kwargs)

    def _find_checkpoint(self, wanted: bool | str | os.PathLike[str]) -> str | None:
        """Return ``wanted`` if it is complete, or else the newest complete checkpoint beside it."""
        if isinstance(wanted, bool):
            parent = Path(self.args.output_dir)
        elif Path(wanted).is_dir():
            parent = Path(wanted).parent
        else:
            raise SettingsError(f"resume_from_checkpoint is {str(wanted)!r}, which is not a folder")
        named = [] if isinstance(wanted, bool) else [Path(wanted)]
        numbered = [one for one in parent.glob("checkpoint-*") if one.name.rpartition("-")[2].isdecimal()]
        for folder in named + sorted(numbered, key=lambda one: -int(one.name.rpartition("-")[2])):
            with suppress(FileNotFoundError, json.JSONDecodeError):
                json.loads((folder / _STATE_FILE).read_text())
                break
            logger.warning("skipping the incomplete checkpoint %s", folder)
        else:
            if named and not (named[0] / PROGRESS_FILE).exists():
                raise SettingsError(f"{wanted} is not a checkpoint: it has no {_STATE_FILE}")
            return None
        if not (folder / PROGRESS_FILE).exists():
            raise SettingsError(
                f"{folder} was not written by torchft_plus, so it has no data position: load its weights with "
                "from_pretrained, and train with another output_dir"
            )
        return str(folder)


class Trainer(FaultTolerantMixin, transformers.Trainer):
    """A fault-tolerant replacement for ``transformers.Trainer``. See ``FaultTolerantMixin``."""


class _Callbacks(CallbackHandler):
    """Runs transformers' loggers only on the writer, and lets the groups agree before they stop."""

    def __init__(self, original: CallbackHandler, job: Job) -> None:
        vars(self).update(vars(original))
        self._job = job
        self._training = self._reporting = False

    def call_event(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        job, manager = self._job, self._job.manager
        if event == "on_step_end" and (loader := job.loader):
            state.global_step = manager.current_step()
            state.epoch = loader.epoch + loader.batches_done / len(loader)
        state.is_world_process_zero = manager.is_writer()
        if job.refused and event in ("on_step_end", "on_epoch_end"):
            control.should_epoch_stop = True
            return control
        reporters = [one for one in self.callbacks if _reports(one)]
        others = [one for one in self.callbacks if not _reports(one)]
        control = self._call(others, event, args, state, control, **kwargs)
        if event == "on_train_begin":
            self._training = True  # Loggers start at the writer's first event after the groups have met.
        elif event == "on_train_end":
            self._training = False
            if self._reporting:
                last = copy.copy(state)
                last.is_world_process_zero = True
                self._call(reporters, event, args, last, control, **kwargs)
        elif manager.is_writer() and (manager.started or not self._training):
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


def _reports(callback: object) -> bool:
    """Return whether ``callback`` is a progress bar or one of the ``report_to`` loggers."""
    return isinstance(callback, transformers.ProgressCallback | transformers.PrinterCallback) or any(
        kind.__module__.startswith(("transformers.integrations", "transformers.utils.notebook"))
        for kind in type(callback).__mro__
    )


def _plain(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else value
