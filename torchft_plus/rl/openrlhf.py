"""OpenRLHF in replica groups: mixins for its DeepSpeed strategy and actor trainer, and an extension for its vLLM workers.

One OpenRLHF job, with its driver and engines, is one replica group. This module imports neither OpenRLHF nor Ray. See
docs/reinforcement-learning.md for the changes to OpenRLHF, and for what is tested.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn

from lighthouse.common.messages import Head
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import UnsupportedLoopError
from torchft_plus.core.process import deadlines
from torchft_plus.core.weights.reader import WeightReader
from torchft_plus.integrations.common.support import check_version
from torchft_plus.integrations.hf.zero_partitions import ZeroPartitions
from torchft_plus.scripting.torchft_api.manager import Manager

WEIGHTS = "actor"
"""The name under which the actor's weights are published."""
UNSUPPORTED_OPTIONS = (
    "critic.model_name_or_path",
    "train.async_enable",
    "train.enable_ema",
    "ds.enable_sleep",
    "ds.deepcompile",
    "vllm.enable_sleep",
)
_PULL_S = deadlines.WEIGHTS_NEEDED_S


class ReplicatedEngine:
    """Averages the gradients of a DeepSpeed ZeRO-2 engine between the groups, and lets it apply only committed steps.

    Each rank reduces its partition with the same rank of the other groups. DeepSpeed's step cannot be replayed, so the
    other groups wait while a restarted one downloads the state.

    Args:
        manager: This rank's Manager, before its first step.
        engine: The result of ``deepspeed.initialize``.

    Raises:
        SettingsError: The engine uses a feature that cannot be replicated.
    """

    def __init__(self, manager: Manager, engine: Any) -> None:
        check_version("deepspeed")
        require(Feature.DEEPSPEED)
        zero = engine.optimizer
        _refuse(
            {f"ZeRO stage {int(engine.zero_optimization_stage())}": engine.zero_optimization_stage() != 2}
        )
        _refuse(
            {
                "an offloaded optimizer": zero.cpu_offload,
                "fp16": engine.fp16_enabled(),
                "Muon, which DeepSpeed applies before the gradients are averaged": "muon"
                in type(zero.optimizer).__name__.lower(),
                "DeepSpeed's MoE layers": engine.has_moe_layers,
                "unmanaged gradient accumulation": not engine.managed_gradient_accumulation(),
            }
        )
        self.manager = manager
        self.engine = engine
        self.stale = False
        """True while the batches come from weights that were not the run's. The group then contributes nothing."""
        self.collecting = ExitStack()
        """Holds the phase that the next training forward ends."""
        self.generates = False
        """True if the batches are generated from the weights, so that they are stale after a recovery."""
        self._partitions = ZeroPartitions(engine)
        saved = set(engine.module.state_dict())
        self._partitions.register(manager)
        manager.state.register_tensors(
            "buffers",
            lambda: {name: buffer for name, buffer in engine.module.named_buffers() if name in saved},
            shared=False,  # DeepSpeed does not keep them equal.
            changes_in_forward=True,
        )
        engine.register_forward_pre_hook(self._forward_begins)

    def begin(self) -> None:
        """Begin a step unless one is running. A restarted group receives the state here."""
        manager = self.manager
        if not manager.started and self.engine.global_steps > manager.current_step():
            manager.restore_commit(Head(self.engine.global_steps))  # DeepSpeed has loaded a checkpoint.
        if not manager.in_step:
            plan = manager.start_step()
            self.stale |= self.generates and (plan.catching_up or plan.caught_up)

    def step(self) -> None:
        """Replace ``engine.step()``. After the last micro-batch, reduce, vote, and apply or drop the gradients."""
        manager = self.manager
        engine = self.engine
        zero = self.engine.optimizer
        if not engine.is_gradient_accumulation_boundary():
            engine.step()  # Only counts the micro-batch.
            return
        gradients = [piece for pieces in self._partitions.gradients() for piece in pieces]
        if not gradients:
            raise UnsupportedLoopError("optimizer_step was called without a backward of the prepared model")
        if not torch.stack([tensor.isfinite().all() for tensor in gradients]).all():
            manager.report_error(FloatingPointError("this group's gradients are not finite"))
        for gradient in gradients:
            manager.allreduce(gradient)
        micro_steps = engine.micro_steps
        if manager.should_commit():
            manager.record_or_step([zero.optimizer], engine.step)
        if engine.micro_steps == micro_steps:  # Not committed, or this group lacks the state.
            self._partitions.drop_gradients()
            engine.micro_steps += 1

    def _forward_begins(self, *_: object) -> None:
        if torch.is_grad_enabled():
            self.collecting.close()
            self.begin()
            self.manager.set_weight(0 if self.stale else 1)


class ReplicatedStrategy:
    """A mixin for OpenRLHF's strategy: ``class Strategy(ReplicatedStrategy, DeepspeedStrategy)``.

    A group whose rollouts came from other weights contributes nothing until it has generated again. With several updates
    per rollout, a restarted job may generate at other steps than the rest, which then wait for both.
    """

    args: Any
    replicated: ReplicatedEngine | None = None
    """The trained model's engine, once it is prepared."""

    def make_manager(self) -> Manager:
        """Create this rank's Manager from the environment. Override it to pass arguments."""
        return Manager()

    def prepare(self, *args: Any) -> Any:
        """Prepare the models as OpenRLHF does, and replicate the one that is trained."""
        _refuse({f"--{name}": _option(self.args, name) for name in UNSUPPORTED_OPTIONS})
        _refuse({"--ds.tensor_parallel_size": (_option(self.args, "ds.tensor_parallel_size") or 1) > 1})
        prepared = super().prepare(*args)  # pyright: ignore[reportAttributeAccessIssue]
        for given, result in zip(args, [prepared] if len(args) == 1 else prepared, strict=True):
            if isinstance(given, tuple) and result[0] is not None:
                _refuse({"two trained models in one process": self.replicated is not None})
                self.replicated = ReplicatedEngine(self.make_manager(), _engine_of(result[0]))
        return prepared

    def backward(self, loss: torch.Tensor, model: nn.Module, _optimizer: Any, **kwargs: Any) -> None:
        """Run DeepSpeed's backward, which reduces the gradients within the group."""
        if not self._replicated(model).manager.in_step:
            raise UnsupportedLoopError("the loss was not computed by calling the prepared model")
        _engine_of(model).backward(loss)

    def optimizer_step(
        self, _optimizer: Any, model: nn.Module, _scheduler: Any, name: str = "model", **kwargs: Any
    ) -> None:
        """See ``ReplicatedEngine.step``."""
        self._replicated(model).step()

    def _replicated(self, model: nn.Module) -> ReplicatedEngine:
        if self.replicated is None or self.replicated.engine is not _engine_of(model):
            raise UnsupportedLoopError("this model was not prepared for training by this strategy")
        return self.replicated


class PublishingTrainer:
    """A mixin for ``ActorPPOTrainer`` that publishes the actor's weights, and lets the vLLM engines pull them.

    The constructor joins the run and updates the engines, so a restarted job generates with the run's weights.
    """

    strategy: Any
    actor: Any
    vllm_engines: Sequence[Any] | None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        require(Feature.OPENRLHF)
        super().__init__(*args, **kwargs)
        replicated: ReplicatedEngine = self.strategy.replicated
        replicated.generates = True
        weights = {
            name: parameter
            for name, parameter in replicated.engine.module.named_parameters()
            if parameter.requires_grad or not getattr(self.actor, "is_vlm", False)
        }
        self._publisher = replicated.manager.publish(WEIGHTS, weights, every=None)
        self.broadcast_to_vllm()

    def _init_vllm_sync_group(self, backend: str) -> None:
        """Do nothing, because the engines are in no process group with the trainer."""

    def broadcast_to_vllm(self) -> None:
        """Publish, and wait until the engines have loaded the weights. The other groups then wait for the rollouts."""
        replicated: ReplicatedEngine = self.strategy.replicated
        manager = replicated.manager
        replicated.collecting.close()
        replicated.begin()
        replicated.stale = not self._publisher.publish()
        replicated.collecting.enter_context(manager.phase("collecting"))
        if not replicated.stale and torch.distributed.get_rank() == 0:
            engines = self.vllm_engines or ()
            step = manager.current_step()
            # The engines forward only the arguments of OpenRLHF's own call, so the shape carries the step.
            _wait([engine.update_weight.remote(WEIGHTS, dtype=None, shape=(step,)) for engine in engines])
            if _option(self.strategy.args, "vllm.enable_prefix_caching"):
                _wait([engine.reset_prefix_cache.remote() for engine in engines])
        torch.distributed.barrier()


class PullingWorker:
    """Replaces OpenRLHF's ``WorkerWrap`` as vLLM's ``worker_extension_cls``. It finds the run through the environment."""

    model_runner: Any
    _committed_weights: WeightReader | None = None

    def update_weight(self, name: str, dtype: Any, shape: Sequence[int], empty_cache: bool = False) -> None:
        """Load the whole version ``name`` of step ``shape[0]`` or later. Raises TimeoutError if there is none."""
        reader = self._committed_weights = self._committed_weights or WeightReader(name)
        if reader.version is None or reader.version.step < shape[0]:
            for pair in reader.stream(wait_s=_PULL_S, at_least=shape[0]):
                self.model_runner.model.load_weights(weights=[pair])
        if reader.version is None or reader.version.step < shape[0]:
            raise TimeoutError(f"step {shape[0]} of {name!r} could not be downloaded within {_PULL_S:g} s")


def _refuse(settings: dict[str, object]) -> None:
    if used := [name for name, value in settings.items() if value]:
        raise SettingsError(
            f"torchft_plus does not support {'; '.join(used)}. docs/reinforcement-learning.md lists the supported settings"
        )


def _option(args: Any, path: str) -> Any:
    for name in path.split("."):
        args = getattr(args, name, None)
    return args


def _engine_of(model: Any) -> Any:
    """Return DeepSpeed's engine, which an ``Actor`` holds in ``model``."""
    return model if hasattr(model, "zero_optimization_stage") else model.model


def _wait(references: list[Any]) -> None:
    for reference in references:
        reference.future().result(2 * _PULL_S)
