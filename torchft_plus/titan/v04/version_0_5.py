"""Everything in which torchtitan 0.5 differs from 0.4.

This module is imported under 0.4 too, so it looks up torchtitan's new names only when it needs them.
"""

from __future__ import annotations

import copy
import dataclasses
import importlib
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, ClassVar

import torch

from torchft_plus.core.config import ConfigError
from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.fields import typed_value
from torchft_plus.titan.stock.loggers import curve_builders
from torchft_plus.titan.stock.port import committed_log
from torchft_plus.titan.training.data import Batch
from torchft_plus.titan.training.port import Events
from torchft_plus.titan.training.session import Session
from torchft_plus.titan.v04.port import Port, ValueOf
from torchft_plus.titan.v04.version_0_4 import Titan04

_LOGGERS = {"metrics.enable_wandb": "WandBLogger", "metrics.enable_tensorboard": "TensorBoardLogger"}
_TRACE_KEYS = {
    "save_traces_folder": "save_folder",
    "profile_freq": "freq",
    **{f"profiler_{key}": key for key in ("warmup", "active", "repeat", "skip_first", "skip_first_wait")},
}
_SNAPSHOT_KEYS = {
    "save_memory_snapshot_folder": "save_folder",
    "profile_freq": "freq",  # The default of the next key.
    "memory_snapshot_freq": "freq",
    "memory_snapshot_max_entries": "max_entries",
}
_PROFILERS = (
    ("enable_profiling", "trace", "KinetoTraceProfiler", _TRACE_KEYS),
    ("enable_memory_snapshot", "memory_snapshot", "MemorySnapshotProfiler", _SNAPSHOT_KEYS),
)
"""For each profiler: the switch in 0.4, the field and the class in 0.5, and the new names of its keys."""


class Port05(Port):
    """See ``Port``. 0.5 takes the FLOPs and the loss's own metrics from the result of ``forward_backward``."""

    def __init__(self, session: Session, trainer: Any, value_of: ValueOf) -> None:
        super().__init__(session, trainer, value_of)
        self.logs_loss_metrics = True
        self._flops = 0
        self._others_tokens = 0

    def forget_backwards(self) -> None:
        self._flops = 0
        self._others_tokens = 0
        super().forget_backwards()

    def preprocess(
        self, micro_batches: Sequence[Sequence[Batch]], counts: Sequence[torch.Tensor], valid_tokens: float
    ) -> None:
        """Also keep the FLOPs, which the engine estimates as it builds the inputs."""
        with replaced(self._engine, _forward_backward_num_flops=0):
            super().preprocess(micro_batches, counts, valid_tokens)
            self._flops += self._engine._forward_backward_num_flops

    def compute(self, **named: Any) -> Any:
        result = super().compute(**named)
        self._flops += result.num_flops
        return result

    def count_throughput(self, tokens: int) -> None:
        super().count_throughput(tokens)
        self._others_tokens += tokens

    def uncomputed_result(self, batch: Any) -> dict[str, Any]:
        """Return the step's FLOPs."""
        flops = self._flops
        if self._others_tokens:
            batches = self._others_tokens / self._training.num_tokens_per_microbatch_per_dp_rank
            flops += round(batches * self._engine.flops_estimator(batch.as_input_dict()))
        return {"num_flops": flops}

    def _intercept_log(self, events: Events) -> None:
        """Log only committed steps, and do so at once.

        torchtitan would emit a step's values during the next step, which a group that leaves does not take.
        """
        processor = self._processor
        queue = processor.log_async

        def log_now(step: int, mean: float, largest: float, *rest: Any, **named: Any) -> None:
            queue(step, *torch.tensor([mean, largest], dtype=torch.float64), *rest, **named)
            processor.flush()

        processor.log_async = committed_log(log_now, processor, events)


class Titan05(Titan04):
    """See ``Titan04``."""

    version = "0.5"
    older_extras = (*Titan04.older_extras, "titan04")
    moved_keys: ClassVar[Mapping[str, str]] = {
        "training.max_context_length": "model.max_context_length",
        "training.dtype": "precision.dtype",
        "training.mixed_precision_param": "precision.param_dtype",
        "training.mixed_precision_reduce": "precision.reduce_dtype",
        "training.enable_cpu_offload": "parallelism.fsdp_enable_cpu_offloading",
        "training.disable_cuda_graphs": "training.disable_accelerator_graphs",
        "training.cuda_graph_per_microbatch_group": "training.accelerator_graph_per_microbatch_group",
        "optim.enable_cuda_graph": "optim.enable_accelerator_graph",
        "model.local_compile_regions": "model.local_compile.regions",
    }
    used_keys = (
        *Titan04.used_keys,
        "metrics.loggers",
        "profiler.memory_snapshot",
        "profiler.trace",
        "vision_processor",
    )

    def translate(self, made: Any, values: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        """Convert 0.4's keys. It has a switch for each logger and profiler, where 0.5 has a config object or none."""
        made = copy.copy(made)
        values = {self.key_for(key): value for key, value in values.items()}
        _switch_loggers(made, values)
        _switch_profilers(made, values)
        return made, values

    def refuse_features(self, made: Any) -> None:
        """Refuse to move micro-batches between ranks, and to offload Adam's moments."""
        balancer = importlib.import_module("torchtitan.components.data").GlobalBalancer
        if isinstance(getattr(made.dataloader, "balancer", None), balancer.Config):
            raise ConfigError(
                "dataloader.balancer is a GlobalBalancer, which exchanges micro-batches among all data-parallel ranks"
                " and cannot continue without one of them: use LocalBalancer."
            )
        for index, optimizer in enumerate(made.optim.optimizer.optimizers):
            if getattr(optimizer, "moment_cpu_offload_fraction", 0):
                raise ConfigError(
                    f"optim.optimizer.optimizers.{index}.moment_cpu_offload_fraction is set, but a recovery may"
                    " replace the pinned moments from which checkpoints are written: set it to 0."
                )

    def training_fields(self, context_length: int) -> dict[str, Any]:
        """Leave out the context length, which belongs to the model's config."""
        return {"disable_accelerator_graphs": True}

    def model_defaults(self, name: str, has_gpu: bool) -> dict[str, Any]:
        if has_gpu and name == "gpt_oss":
            return {"attn_backend": "flex"}  # With varlen attention, its sinks need FlashAttention 4.
        return {}

    def context_parallel_attention(self) -> dict[type, type]:
        stock = importlib.import_module("torchtitan.models.common.attention.cp_attention")
        return {stock.SlidingWindowVarlenInnerAttention: stock.UlyssesSlidingWindowVarlenInnerAttention}

    def sliding_window_as_varlen(self, flex: Any) -> Any:
        stock = importlib.import_module("torchtitan.models.common.attention")
        return stock.SlidingWindowVarlenInnerAttention.Config(
            sharding_config=flex.sharding_config, sliding_window_size=flex.sliding_window_size
        )

    def attention_window(self, attention: Any, metadata: Any) -> tuple[int, int]:
        return metadata.window_size

    def make_port(self, session: Session, trainer: Any) -> Port:
        return Port05(session, trainer, self.value_of)

    def patch_loggers(self, session: Session) -> AbstractContextManager[object]:
        """Nothing needs a patch, because ``configure_loggers`` can choose the loggers."""
        return nullcontext()

    def configure_loggers(self, made: Any, session: Session) -> None:
        kinds = (_config_class("metrics", "TensorBoardLogger"), _config_class("metrics", "WandBLogger"))
        shared = {
            kind: type("Config", (kind,), {"build": staticmethod(build)})()
            for kind, build in zip(kinds, curve_builders(session.plugin, session.shared_loggers), strict=True)
        }
        loggers = [shared.get(type(config), config) for config in made.metrics.loggers]
        made.metrics = dataclasses.replace(made.metrics, loggers=loggers)

    def dataloader_arguments(self, made: Any) -> dict[str, Any]:
        vision = made.vision_processor
        return {"vision_processor": vision and vision.build(), "dp_ranks": None}


def _config_class(module: str, name: str) -> Any:
    return getattr(importlib.import_module(f"torchtitan.observability.{module}"), name).Config


def _switch_loggers(made: Any, values: dict[str, Any]) -> None:
    for key, name in _LOGGERS.items():
        if key not in values:
            continue
        kind = _config_class("metrics", name)
        made.metrics = metrics = copy.copy(made.metrics)
        if not typed_value(values.pop(key), bool, key):
            metrics.loggers = [logger for logger in metrics.loggers if not isinstance(logger, kind)]
        elif not any(isinstance(logger, kind) for logger in metrics.loggers):
            metrics.loggers = [*metrics.loggers, kind()]


def _switch_profilers(made: Any, values: dict[str, Any]) -> None:
    """As in 0.4, the keys of a profiler have no effect while it is off."""
    given = {
        old: values.pop(f"profiler.{old}")
        for old in _TRACE_KEYS | _SNAPSHOT_KEYS
        if f"profiler.{old}" in values
    }
    for switch, field, name, keys in _PROFILERS:
        if (key := f"profiler.{switch}") in values:
            config = getattr(made.profiler, field) or _config_class("profiler", name)()
            made.profiler = copy.copy(made.profiler)
            setattr(made.profiler, field, config if typed_value(values.pop(key), bool, key) else None)
        if given and getattr(made.profiler, field) is not None:
            renamed = {f"profiler.{field}.{new}": given[old] for old, new in keys.items() if old in given}
            values.update(renamed | values)
