"""Translates the config keys of torchtitan 0.4 that 0.5 has moved, so that one run file works on both."""

from __future__ import annotations

import copy
import importlib
from operator import attrgetter
from typing import Any

from torchft_plus.titan import versions
from torchft_plus.titan.fields import typed_value

VERSION = "{}.{}".format(*versions.check_installed())
SINCE_0_5 = versions.check_installed() >= (0, 5)

_MOVED = {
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


def installed_name(key: str) -> str:
    """Return the installed torchtitan's name for a dotted key of 0.4."""
    return _MOVED.get(key, key) if SINCE_0_5 else key


def value_of(made: Any, key: str) -> Any:
    """Return the value of a dotted key of 0.4 in torchtitan's config ``made``."""
    return attrgetter(installed_name(key))(made)


def set_value(made: Any, key: str, value: object) -> None:
    """Set a dotted key of 0.4 in ``made``, without validation."""
    parent, _, field = installed_name(key).rpartition(".")
    setattr(attrgetter(parent)(made), field, value)


def translated(made: Any, values: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Return a copy of ``made`` with the loggers and profilers that ``values`` select, and the other values, renamed.

    Raises:
        ConfigError: A switch is not a boolean.
    """
    if not SINCE_0_5:
        return made, values
    made = copy.copy(made)
    values = {installed_name(key): value for key, value in values.items()}
    _switch_loggers(made, values)
    _switch_profilers(made, values)
    return made, values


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
