"""DeepSpeed's ZeRO under Trainer and Accelerate. Each group is a DeepSpeed job of its own.

Wherever Accelerate would step the engine, the gradients that DeepSpeed has partitioned move to one stand-in parameter for
each partition. The job treats the stand-ins as its model, so accumulations, weights and votes work as under DDP. The engine
steps after the vote, with their averages.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from lighthouse.common import strict_paths
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.resuming.loading import CheckpointMismatch
from torchft_plus.core.manager.job.saves.calls import RunningSave
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import StepPlan
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.state.model.registry import attributes_of
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.common.state_copy import with_own_containers
from torchft_plus.integrations.common.step_counter import only_stops
from torchft_plus.integrations.common.support import check_version, refuse
from torchft_plus.integrations.deepspeed_config import for_one_group
from torchft_plus.integrations.hf.zero_partitions import partitions_of
from torchft_plus.scripting.watch.schedulers import register_schedulers


@contextmanager
def replicating(job: Job, accelerator: Any) -> Generator[None]:
    """Replicate the engine that ``accelerator.prepare`` creates within the block, if it has an optimizer.

    Raises:
        SettingsError: a setting is not supported. The message names it.
    """
    check_version("deepspeed")
    deepspeed: Any = importlib.import_module("deepspeed")
    require(Feature.DEEPSPEED)
    initialize = deepspeed.initialize
    # Accelerate adopts this number only after it has prepared the loader.
    if isinstance(
        steps := accelerator.deepspeed_plugin.deepspeed_config.get("gradient_accumulation_steps"), int
    ):
        accelerator.gradient_accumulation_steps = steps

    def replicated(config_params: Any, **options: Any) -> Any:
        config = for_one_group(config_params, accelerator.num_processes)
        engine, optimizer, *others = initialize(config_params=config, **options)
        if options.keys() & {"optimizer", "model_parameters"}:
            _Replica(job, engine)
        return engine, optimizer, *others

    with replaced(deepspeed, initialize=replicated):
        yield


@contextmanager
def loading_through(load_part: Callable[[str, Callable[[], object]], object]) -> Generator[None]:
    """Within the block, let Trainer load the engine's checkpoint by ``load_part(checkpoint, load)``."""
    module: Any = importlib.import_module("transformers.trainer")
    original = module.deepspeed_load_checkpoint

    def load(engine: Any, checkpoint: str, **options: Any) -> None:
        load_part(checkpoint, partial(original, engine, checkpoint, **options))

    with replaced(module, deepspeed_load_checkpoint=load):
        yield


def refuse_other_ranks(accelerator: Any, folder: Path) -> None:
    """Raise CheckpointMismatch if the complete checkpoint in ``folder`` has the partitions of another number of ranks."""
    plugin = accelerator.deepspeed_plugin
    ranks = accelerator.state.num_processes
    if plugin is None or plugin.deepspeed_config.get("checkpoint", {}).get("load_universal"):
        return
    saved = len({path.name for path in strict_paths.glob(folder, "*/*zero_pp_rank_*_optim_states.pt")})
    if saved and saved != ranks:
        raise CheckpointMismatch(
            f"{folder} has DeepSpeed's partitions for {saved} ranks, but a group has {ranks}: resume with {saved} ranks in "
            "each group, or load only the weights, and start a new run"
        )


def splits_weights(accelerator: Any) -> bool:
    """Return whether ``accelerator`` uses ZeRO stage 3, under which all ranks take part in saving the model."""
    return accelerator.deepspeed_plugin is not None and accelerator.deepspeed_plugin.zero_stage == 3


class _Replica(StepObserver):
    """Takes over ``step`` and ``save_checkpoint`` of an engine."""

    def __init__(self, job: Job, engine: Any) -> None:
        _refuse_features(job, engine)
        self._job = job
        self._engine = engine
        manager = job.manager
        self._partitions = partitions_of(engine)
        self._stand_ins = [nn.Parameter(weight.detach()) for weight in self._partitions.weights]
        self._has_new_gradient = False
        """Whether a backward at a boundary has run since the last ``_collect``."""
        self._awaits_update = False
        self._partitions.register(manager)
        buffers = _buffers_of(engine.module)
        manager.state.register_module("buffers", buffers)
        manager.state.register_extra_state("extra state", engine.module)
        manager.set_rank_local(self._stand_ins)
        parts = nn.ModuleDict({"partitions": nn.ParameterList(self._stand_ins), "model": buffers})
        job.wrap_model(parts, forward_sync_buffers=False)  # DeepSpeed's ranks keep their own buffers.
        job.plateaus.optimizers.append(engine.basic_optimizer)
        job.after_vote = self._update
        self._step, engine.step = engine.step, self._collect
        engine.allreduce_gradients = partial(self._end_backward, engine.allreduce_gradients)
        engine.save_checkpoint = partial(self._save, engine.save_checkpoint)
        job_of(manager).parts.add(self)
        attributes = attributes_of(manager.state)
        engine.register_forward_pre_hook(
            lambda *_: attributes.forward_begins() if torch.is_grad_enabled() else None
        )
        engine.register_forward_hook(lambda *_: attributes.forward_ended())
        # The engine would keep the gradients of a warm-up, and add them to the first step's.
        self._warm_up_guard = engine.module.register_forward_pre_hook(
            lambda *_: refuse({"warm_up() with DeepSpeed": manager.warming_up}, "Remove it")
        )

    def first_start(self) -> None:
        job = self._job
        engine = self._engine
        self._warm_up_guard.remove()
        refuse(
            {
                "load_checkpoint() of DeepSpeed's engine, which does not restore the data position": (
                    engine.global_steps and not (job.manager.current_step() or job.storage.from_peers)
                )
            },
            "Use accelerator.save_state() and load_state(), or pass load_module_only=True",
        )
        if job.loader is not None and job.loader.accumulate != (
            steps := engine.gradient_accumulation_steps()
        ):
            raise SettingsError(
                f"DeepSpeed's gradient_accumulation_steps is {steps}, but the training loader was prepared with "
                f'{job.loader.accumulate}: set it to "auto"'
            )
        register_schedulers(job.manager.state, [engine.basic_optimizer])

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        if self._awaits_update:
            raise SettingsError(
                "the last step was not applied, because the script calls backward() and step() of DeepSpeed's engine: "
                "call accelerator.backward(loss) instead"
            )
        if plan.caught_up:
            self._partitions.weights_were_replaced()

    def _end_backward(self, reduce: Callable[..., object], *args: Any, **kwargs: Any) -> None:
        reduce(*args, **kwargs)
        self._has_new_gradient = self._engine.is_gradient_accumulation_boundary()

    def _collect(self) -> None:
        """Add the engine's gradients to those of the stand-ins. Outside ``loader.steps()``, this ends the step."""
        refuse(
            {"step() of DeepSpeed's engine without a new gradient": not self._has_new_gradient},
            "Remove the call, because accelerator.backward() steps the engine",
        )
        gradients = self._partitions.take_gradients()
        self._has_new_gradient = False
        self._awaits_update = True
        torch.autograd.backward(self._stand_ins, gradients)

    def _update(self) -> None:
        """Step the engine with the averages, if the step was committed. DeepSpeed clips them."""
        manager = self._job.manager
        self._awaits_update = False
        gradients = [stand_in.grad for stand_in in self._stand_ins if stand_in.grad is not None]
        for stand_in in self._stand_ins:
            stand_in.grad = None
        if (
            manager.training_loop.follow_vote(self, manager.should_commit)
            and gradients
            and not only_stops(manager)
        ):
            manager.record_or_step([], partial(self._partitions.step_with, gradients, self._step))

    def _save(self, save: Callable[..., object], save_dir: Any, *args: Any, **kwargs: Any) -> bool:
        """Write the engine's checkpoint in the writer group. If one rank fails, all raise."""
        storage = self._job.storage
        # A takeover comes within the next step, when the script may have changed its client_state.
        positional, named = with_own_containers([list(args), kwargs])

        def write_files() -> None:
            with storage.together():
                os.makedirs(save_dir, exist_ok=True)
            # A rank that fails would leave the others in DeepSpeed's barriers.
            with (
                storage.together(),
                replaced(importlib.import_module("deepspeed.comm"), barrier=lambda: None),
            ):
                save(save_dir, *positional, **named)

        def write(running: RunningSave) -> None:
            running.resumable = False
            write_files()

        if not storage.active:  # The script has made the call itself.
            return storage.save(save_dir, write, last=None, misuse="Call save_checkpoint on every rank")
        write_files()
        return True


def _refuse_features(job: Job, engine: Any) -> None:
    refuse(
        {
            "DeepSpeed together with a second trained model": job.models,
            "DeepSpeed's PipelineModule": engine.pipeline_parallelism,
            "DeepSpeed's MoE layers": engine.has_moe_layers,
            "SyncBatchNorm": job.splits_batch_norm(engine.module),
        }
    )
    refuse(
        {"DeepSpeed's Muon": "muon" in type(engine.basic_optimizer).__name__.lower()},
        "Use another optimizer.type, because DeepSpeed applies Muon before the groups average their gradients",
    )


def _buffers_of(model: nn.Module) -> nn.Module:
    """Return a module without parameters that shares the buffers of ``model``, also those that a forward replaces."""
    views = nn.ModuleDict()
    for index, (name, owner) in enumerate(model.named_modules()):
        if (own := vars(owner))["_buffers"]:
            view = views[f"{index}_{name}".replace(".", "_")] = nn.Module()
            vars(view).update({key: own[key] for key in ("_buffers", "_non_persistent_buffers_set")})
    return views
