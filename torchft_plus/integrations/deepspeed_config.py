"""Checks a DeepSpeed configuration. A key that is not listed here is refused, unless it is turned off."""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Mapping
from typing import Any

from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.integrations.common.support import refuse

_SECTIONS = {
    "bf16": {"enabled", "check_grad_overflow"},
    "zero_optimization": {
        "allgather_bucket_size",
        "allgather_partitions",
        "contiguous_gradients",
        "gather_16bit_weights_on_model_save",
        "ignore_unused_parameters",
        "max_live_parameters",
        "max_reuse_distance",
        "model_persistence_threshold",
        "offload_optimizer",
        "overlap_comm",
        "param_persistence_threshold",
        "prefetch_bucket_size",
        "reduce_bucket_size",
        "reduce_scatter",
        "round_robin_gradients",
        "stage",
        "sub_group_size",
    },
}
"""The keys of ZeRO are the names of DeepSpeed's fields, which may have further spellings."""
_KEYS = {
    "activation_checkpointing",
    "communication_data_type",
    "dump_state",
    "gradient_accumulation_steps",
    "gradient_clipping",
    "memory_breakdown",
    "optimizer",
    "scheduler",
    "steps_per_print",
    "train_batch_size",
    "train_micro_batch_size_per_gpu",
    "wall_clock_breakdown",
    "zero_allow_untested_optimizer",
    "zero_force_ds_cpu_optimizer",
}
_INSTEAD = {
    "fp16": "Use bf16",
    "zero_optimization.offload_param": 'Set its device to "none". To save memory, use more ranks in a group',
} | dict.fromkeys(("comet", "csv_monitor", "tensorboard", "wandb"), "Log through Trainer or Accelerate")


def for_one_group(config: Mapping[str, Any], ranks: int) -> dict[str, Any]:
    """Return the configuration for the engine of one group.

    Args:
        config: the configuration, without "auto" values.
        ranks: the number of ranks that its ``train_batch_size`` must cover.

    Raises:
        SettingsError: a key is not supported, or the batch sizes do not agree.
    """
    for key in _unknown_keys(config):
        refuse({f"DeepSpeed's {key}": True}, _INSTEAD.get(key, "Remove it from the DeepSpeed configuration"))
    zero = config.get("zero_optimization", {})
    _refuse_other_offloads(zero)
    on_by_default = {
        "managed_gradient_accumulation": config.get("managed_gradient_accumulation"),
        # Without it, DeepSpeed's own gradients have been seen to depend on the number of ranks.
        "zero_optimization.contiguous_gradients": zero.get("contiguous_gradients"),
    }
    refuse(
        {f"DeepSpeed's {key}=false": setting is False for key, setting in on_by_default.items()},
        "Set it to true",
    )
    own = dict(config)
    size = ranks * own["train_micro_batch_size_per_gpu"] * own["gradient_accumulation_steps"]
    if (given := own.pop("train_batch_size", size)) != size:
        raise SettingsError(
            f"DeepSpeed's train_batch_size is {given}, but train_micro_batch_size_per_gpu, "
            f'gradient_accumulation_steps and {ranks} ranks give {size}: set it to "auto"'
        )
    return own


def _refuse_other_offloads(section: Mapping[str, Any]) -> None:
    """The whole optimizer may move to the CPU. Its further options either tune that, or apply only to NVMe."""
    offload = _zero_parser()(**section).offload_optimizer
    if offload is None or offload.device == "none":
        return
    prefix = "DeepSpeed's zero_optimization.offload_optimizer"
    refuse({f"{prefix}.device nvme": offload.device != "cpu"}, 'Set it to "cpu"')
    refuse({f"{prefix}.ratio below 1": offload.ratio != 1}, "Remove it")
    refuse({f"{prefix}.super_offload": getattr(offload, "super_offload", False)}, "Remove it")


def _zero_parser() -> Any:
    return importlib.import_module("deepspeed.runtime.zero.config").DeepSpeedZeroConfig


def _unknown_keys(config: Mapping[str, Any]) -> Iterator[str]:
    for key, value in config.items():
        if key in _SECTIONS:
            accepted = _SECTIONS[key] | (
                _other_zero_keys(value) if key == "zero_optimization" else set[str]()
            )
            others = {name: setting for name, setting in value.items() if name not in accepted}
            yield from (f"{key}.{name}" for name, setting in others.items() if _is_on(name, setting))
        elif key not in _KEYS and _is_on(key, value):
            yield key


def _other_zero_keys(section: Mapping[str, Any]) -> set[str]:
    """Return the keys that DeepSpeed's parser takes for a supported field, or that repeat its default."""
    found: set[str] = set()
    for name, field in _zero_parser().model_fields.items():
        extra: Mapping[str, Any] = field.json_schema_extra or {}
        is_supported = (extra.get("new_param") or name) in _SECTIONS["zero_optimization"]
        spellings = {name, field.alias} & section.keys()
        found.update(key for key in spellings if is_supported or section[key] == field.default)
    return found


def _is_on(key: str, value: Any) -> bool:
    if not isinstance(value, Mapping):
        return value > 1 if key.endswith("_size") and isinstance(value, int) else bool(value)
    if "enabled" in value:
        return bool(value["enabled"])
    if key.startswith("offload_"):
        return value.get("device") not in (None, "none")
    return any(_is_on(name, setting) for name, setting in value.items())
