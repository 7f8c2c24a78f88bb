"""The schema of a run file's training tables. It uses torchtitan 0.2.2's names for every supported version.

The schema is plain data, so that an error in the file is found before torchtitan is imported (which takes seven
seconds), and gets the same message under each version.
"""

from __future__ import annotations

import copy
import difflib
from collections.abc import Mapping, Sequence
from dataclasses import make_dataclass
from functools import cache
from typing import Any, Literal, cast

from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.overrides import Override, as_arguments, override_value
from torchft_plus.core.config.spellings import respell
from torchft_plus.core.config.tables import load_table

Dtype = Literal["bfloat16", "float32"]
Dataset = Literal["c4", "c4_test", "c4_validation"] | str
Strings = tuple[str, ...]
LOADER: dict[str, Any] = {
    "num_workers": int,
    "persistent_workers": bool,
    "pin_memory": bool,
    "prefetch_factor": int | None,
}

SECTIONS: dict[str, dict[str, Any]] = {
    "job": {
        "config_file": str,
        "dump_folder": str,
        "description": str,
        "print_config": bool,
        "save_config_file": str,
        "custom_config_module": str,
    },
    "profiling": {
        "enable_profiling": bool,
        "save_traces_folder": str,
        "profile_freq": int,
        "profiler_active": int,
        "profiler_warmup": int,
        "enable_memory_snapshot": bool,
        "save_memory_snapshot_folder": str,
    },
    "metrics": {
        "log_freq": int,
        "enable_tensorboard": bool,
        "disable_color_printing": bool,
        "save_tb_folder": str,
        "save_for_all_ranks": bool,
        "enable_wandb": bool,
    },
    "model": {
        "name": Literal["llama3", "llama3_ft", "llama4", "qwen3", "deepseek_v3", "gpt_oss"] | str,
        "flavor": str,
        "hf_assets_path": str,
        "tokenizer_path": str,
        "converters": Strings,
        "print_after_conversion": bool,
    },
    "optimizer": {
        "name": Literal["Adam", "AdamW"],
        "lr": float,
        "beta1": float,
        "beta2": float,
        "eps": float,
        "weight_decay": float,
        "implementation": Literal["for-loop", "foreach", "fused"],
        "early_step_in_backward": bool,
    },
    "lr_scheduler": {
        "warmup_steps": int,
        "total_steps": int,
        "decay_ratio": float,
        "decay_type": Literal["linear", "sqrt", "cosine"],
        "min_lr_factor": float,
    },
    "training": {
        "dataset": Dataset,
        "dataset_path": str,
        "local_batch_size": int,
        "global_batch_size": int,
        "seq_len": int,
        "max_norm": float,
        "steps": int,
        "enable_cpu_offload": bool,
        "dtype": Dtype,
        "mixed_precision_param": Dtype,
        "mixed_precision_reduce": Literal["float32"],
        "gc_freq": int,
        "gc_debug": bool,
    },
    "training.dataloader": LOADER,
    "parallelism": {
        "data_parallel_replicate_degree": int,
        "data_parallel_shard_degree": int,
        "fsdp_reshard_after_forward": Literal["default", "always", "never"],
        "tensor_parallel_degree": int,
        "disable_loss_parallel": bool,
        "enable_async_tensor_parallel": bool,
        "pipeline_parallel_degree": int,
        "module_fqns_per_model_part": object,
        "pipeline_parallel_first_stage_less_layers": int,
        "pipeline_parallel_last_stage_less_layers": int,
        "pipeline_parallel_layers_per_stage": int,
        "pipeline_parallel_schedule": str,
        "pipeline_parallel_schedule_csv": str,
        "pipeline_parallel_microbatch_size": int,
        "pipeline_parallel_expert_parallel_overlap": bool,
        "context_parallel_degree": int,
        "context_parallel_load_balancer": Literal["headtail", "ptrr"] | str,
        "context_parallel_rotate_method": Literal["allgather", "alltoall"],
        "expert_parallel_degree": int,
        "expert_tensor_parallel_degree": int,
        "expert_parallel_comm_backend": Literal["standard", "deepep"],
    },
    "checkpoint": {
        "enable": bool,
        "enable_ft_dataloader_checkpoints": bool,
        "folder": str,
        "interval": int,
        "initial_load_path": str,
        "initial_load_model_only": bool,
        "initial_load_in_hf": bool,
        "initial_load_in_hf_quantized": bool,
        "last_save_model_only": bool,
        "last_save_in_hf": bool,
        "export_dtype": Literal["float16", "bfloat16", "float32"],
        "async_mode": Literal["disabled", "async", "async_with_pinned_mem"],
        "keep_latest_k": int,
        "load_step": int,
        "exclude_from_loading": Strings,
        "enable_first_step_checkpoint": bool,
        "create_seed_checkpoint": bool,
        "load_only": bool,
    },
    "activation_checkpoint": {
        "mode": Literal["selective", "full", "memory_budget", "none"],
        "selective_ac_option": Literal["op"] | str,
        "per_op_sac_force_recompute_mm_shapes_by_fqns": Strings,
        "early_stop": bool,
        "memory_budget": float,
        "visualize_memory_budget_pareto": bool,
        "preserve_rng_state": bool,
        "determinism_check": Literal["default", "none"] | str,
        "debug": bool,
    },
    "compile": {"enable": bool, "components": Strings, "backend": str},
    "quantize": {"linear": object, "grouped_mm": object},
    "comm": {
        "init_timeout_seconds": int,
        "train_timeout_seconds": int,
        "trace_buf_size": int,
        "save_traces_folder": str,
        "save_traces_file_prefix": str,
        "mode": Literal["default", "fake_backend", "local_tensor"],
    },
    "memory_estimation": {"enable": bool, "disable_fake_mode": bool},
    "experimental": {"custom_import": str, "custom_args_module": str},
    "validation": {
        "enable": bool,
        "dataset": Dataset,
        "dataset_path": str,
        "local_batch_size": int,
        "seq_len": int,
        "freq": int,
        "steps": int,
    },
    "validation.dataloader": LOADER,
    "debug": {
        "seed": int,
        "deterministic": bool,
        "deterministic_warn_only": bool,
        "moe_force_load_balance": bool,
    },
}
"""Maps table to key to type. A dotted name is a nested table, and keys of type ``object`` are left to torchtitan.

Literals in a union with ``str`` are the stock values, which are listed so that they are recognized in any letter
case.
"""

Tables = dict[str, dict[str, Any]]
"""Maps table to key to value, for the keys that were given. Nested tables appear under their dotted name."""


def check_tables(document: Mapping[str, Any], *, open_ended: bool) -> Tables:
    """Validate the training tables of a run file.

    Args:
        document: All tables that do not belong to this plugin, as parsed by tomllib.
        open_ended: Pass unknown tables on to torchtitan, which has a custom config module.

    Raises:
        ConfigError: A table or key is unknown (the message suggests the closest one), or a value has the wrong
            type.
    """
    model: Any = document.get("model")
    if isinstance(model, dict) and str(document["model"].get("name")).lower() == "flux":
        raise ConfigError(
            "model.name is 'flux', which has its own trainer: only language models are supported."
        )
    tables: Tables = {}
    for name, table in document.items():
        if name not in SECTIONS or "." in name:
            if open_ended and isinstance(table, dict):
                tables[name] = dict(cast(dict[str, Any], table))
                continue
            raise ConfigError(f"[{name}] is not a known table{_nearest(name)}")
        if not isinstance(table, dict):
            raise ConfigError(
                f"{name} is a single value or a list of tables, expected a table: write [{name}]."
            )
        rest = dict(cast(dict[str, Any], table))
        for inner in [i for i in rest if f"{name}.{i}" in SECTIONS]:
            tables[f"{name}.{inner}"] = _check(f"{name}.{inner}", rest.pop(inner))
        tables[name] = _check(name, rest)
    return tables


def _check(name: str, table: Mapping[str, Any]) -> dict[str, Any]:
    """Validate the keys and types of one table. Lists are returned as lists."""
    kinds = SECTIONS[name]
    if not isinstance(cast(object, table), Mapping):
        raise ConfigError(f"{name} is a single value or a list, expected a table: write [{name}].")
    if type(layers := respell(table.get("selective_ac_option"), int)) is int:
        table = {**table, "selective_ac_option": str(layers)}
    plain: dict[str, Any] = {k: v for k, v in table.items() if kinds.get(k) is not object}
    checked = load_table(_table_class(name), plain, name)
    result = {key: getattr(checked, key) for key in plain}
    result = {key: list(cast(Any, v)) if isinstance(v, tuple) else v for key, v in result.items()}
    if name == "compile" and "components" in result:
        result["components"] = [
            respell(component, Literal["model", "loss"]) for component in result["components"]
        ]
    return result | {k: v for k, v in table.items() if k not in plain}


@cache
def _table_class(name: str) -> type:
    fields = [(key, kind, None) for key, kind in SECTIONS[name].items() if kind is not object]
    return make_dataclass("Table", fields)


def _nearest(name: str) -> str:
    near = difflib.get_close_matches(name, SECTIONS, n=1, cutoff=0.6)
    return f"; did you mean [{near[0]}]?" if near else f"; known are {', '.join(sorted(SECTIONS))}."


def override(document: Mapping[str, Any], overrides: Sequence[Override]) -> tuple[dict[str, Any], list[str]]:
    """Set command line overrides that name a key of ``SECTIONS``.

    Args:
        document: The tables, as parsed by tomllib. They are not modified.
        overrides: The result of ``parse_overrides``. A bare ``section.no_key`` sets a boolean to false.

    Returns:
        The new document, and the arguments that are left for torchtitan's own command line.

    Raises:
        ConfigError: A value is missing.
    """
    result: dict[str, Any] = copy.deepcopy(dict(document))
    rest: list[str] = []
    for section, key, text in overrides:
        if not section:
            section, key = _place_of(key)
        path, leaf = f"{section}.{key}".rsplit(".", 1)
        kinds = SECTIONS.get(path, {})
        negated = leaf.removeprefix("no_")
        if leaf in kinds:
            value = _value(text, kinds[leaf], f"{path}.{leaf}")
        elif leaf != negated and kinds.get(negated) is bool and text is None:
            leaf = negated
            value = False
        else:
            rest += as_arguments([(section, key, text)])
            continue
        table = result
        for part in path.split("."):
            table = cast(dict[str, Any], table.setdefault(part, {}))
            if not isinstance(cast(object, table), dict):
                raise ConfigError(f"--{section}.{key} cannot be set, because {part} is not a table.")
        table[leaf] = value
    return result, rest


def _place_of(key: str) -> tuple[str, str]:
    """Return the table and the key that stand for a recipe's top-level key or flag. Raises ConfigError."""
    places = {
        "dump_folder": ("job", "dump_folder"),
        "hf_assets_path": ("model", "hf_assets_path"),
        "resume_step": ("checkpoint", "load_step"),
        "checkpointer": ("checkpoint", "enable"),
        "override": ("override", "imports"),
    }
    if key not in places:
        raise ConfigError(
            f"'--{key}' is not understood without a recipe: write overrides as --section.key value."
        )
    return places[key]


def _value(text: str | None, kind: Any, name: str) -> Any:
    if kind is Strings and text is not None and not text.startswith("["):
        return [part for part in text.split(",") if part]  # comma-separated, as on torchtitan's command line
    return override_value(text, kind, name)
