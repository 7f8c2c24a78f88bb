"""Translates the keys that override a torchtitan 0.3 config function, so that such a run file works on newer ones."""

from __future__ import annotations

import dataclasses
import os
import re
from typing import Any

from torchtitan.components.data import (
    ConcatThenSplitPackingConfig,
    HuggingFaceRandomAccessSource,
    SingleDatasetConfig,
)

from torchft_plus.core.config import ConfigError
from torchft_plus.titan.fields import typed_value
from torchft_plus.titan.v04.config import dataset_at, stock_dataset
from torchft_plus.titan.v04.installed import TITAN

_RENAMED = {
    r"training\.seq_len$": "training.max_context_length",
    r"training\.max_norm$": "optim.max_norm",
    r"training\.gc_freq$": "garbage_collector.gc_freq",
    r"training\.gc_debug$": "garbage_collector.debug",
    r"lr_scheduler\.": "optim.lr_scheduler.",
    r"optimizer\.param_groups\.(\d+)\.optimizer_kwargs\.": r"optim.optimizer.optimizers.\1.",
    r"checkpoint\.create_seed_checkpoint$": "create_seed_checkpoint",
    r"parallelism\.module_fqns_per_model_part$": "parallelism.pipeline_parallel_module_fqns_per_model_part",
    r"dataloader\.infinite$": "dataloader.repeat",
    r"override\.imports$": "override",
}
"""A pattern for the start of a 0.3 name, and its replacement."""
_MICRO_ROWS = "pipeline_parallel_microbatch_size"


def renamed(values: dict[str, Any]) -> dict[str, Any]:
    """Return ``values``, whose keys are dotted names, with older names replaced where only the name changed."""
    result: dict[str, Any] = {}
    for name, value in values.items():
        for old, new in _RENAMED.items():
            name = re.sub(f"^{old}", new, name)
        # This one is not a field of `parallelism` any more, and must not reach the recipe.
        result[_MICRO_ROWS if name == f"parallelism.{_MICRO_ROWS}" else TITAN.key_for(name)] = value
    return result


def apply(made: Any, values: dict[str, Any]) -> bool:
    """Replace the keys of ``values`` whose translation depends on the recipe's result ``made``.

    Returns:
        Whether the global batch size was given in sequences, as ``training.global_batch_size``.

    Raises:
        ConfigError: A value is invalid, or does not apply to this recipe.
    """
    if "override" in values:
        added = typed_value(values.pop("override"), list, "override.imports")
        values["override.imports"] = [*made.override.imports, *added]
    _switch(values, "checkpoint", "checkpointer", made.checkpointer is not None)
    if "validator.enable" in values:
        _switch(values, "validator", "validator", made.validator is not None)
    _set_dataset(made, values)
    return _set_batch(made, values)


def local_dataset_path(dataloader: Any) -> str | None:
    """Return the file or folder from which a stock dataloader config reads "c4_test" or a copy of it, else None."""
    source: Any = getattr(_single_dataset(dataloader), "source", None)
    if type(source) is not HuggingFaceRandomAccessSource.Config:
        return None
    if (path := source.path) != "json":
        # A name on the hub looks like a relative path with at most one slash.
        return path if path.count("/") > 1 or os.path.isdir(path.partition("/")[0] or "/") else None
    file = source.load_dataset_kwargs.get("data_files")
    return file if isinstance(file, str) and not re.search(r"[*?\[]|://", file) else None


def _switch(values: dict[str, Any], old: str, new: str, is_on: bool) -> None:
    """Translate a table with an ``enable`` key to an optional config. Its other keys have no effect while it is off."""
    table = {name: values.pop(name) for name in list(values) if name.startswith(f"{old}.")}
    if not table:
        return
    is_on = typed_value(table.pop(f"{old}.enable", is_on), bool, f"{old}.enable")
    values.setdefault(new, is_on)
    if is_on:
        for name, value in table.items():
            values.setdefault(new + name.removeprefix(old), value)


def _single_dataset(dataloader: Any) -> Any:
    packed = getattr(dataloader, "dataset", None)
    is_stock = (
        isinstance(packed, ConcatThenSplitPackingConfig) and type(packed.dataset) is SingleDatasetConfig
    )
    return packed.dataset if is_stock and packed else None


def _set_dataset(made: Any, values: dict[str, Any]) -> None:
    keys = [key for key in ("dataloader.dataset", "dataloader.dataset_path") if key in values]
    if not keys:
        return
    given = {key: typed_value(values.pop(key), str, key) for key in keys}
    dataset = _single_dataset(made.dataloader)
    if name := given.get("dataloader.dataset"):
        dataset = dataset and stock_dataset(name, "dataloader.dataset")
    if dataset is None or not hasattr(dataset.source, "load_dataset_kwargs"):
        raise ConfigError(
            f"{keys[0]} applies only to a recipe that packs one Hugging Face dataset: set the data in the recipe."
        )
    dataset = dataset_at(dataset, given.get("dataloader.dataset_path"))
    packed = dataclasses.replace(made.dataloader.dataset, dataset=dataset)
    made.dataloader = dataclasses.replace(made.dataloader, dataset=packed)


def _set_batch(made: Any, values: dict[str, Any]) -> bool:
    def take(key: str, default: int | None = None) -> Any:
        return typed_value(values.pop(key), int, key) if key in values else default

    length = TITAN.value_of(made, "training.max_context_length")
    rows = take("training.local_batch_size")
    global_rows = take("training.global_batch_size")
    micro_rows = take(_MICRO_ROWS)
    key = "parallelism.pipeline_parallel_degree"
    is_pipelined = typed_value(values.get(key, made.parallelism.pipeline_parallel_degree), int, key) > 1
    if is_pipelined and (rows, micro_rows) != (None, None):
        micro_rows = 1 if micro_rows is None else micro_rows
        if rows is None or micro_rows < 1 or rows % micro_rows:
            raise ConfigError(
                f"training.local_batch_size must be set to a multiple of parallelism.{_MICRO_ROWS}."
            )
        values["parallelism.num_pp_microbatches"] = rows // micro_rows
        rows = micro_rows
    for new, sequences in (("microbatch_per_dp_rank", rows), ("train_step", global_rows)):
        if sequences is None:
            continue
        if (key := f"training.num_tokens_per_{new}") in values:
            old = "global" if new == "train_step" else "local"
            raise ConfigError(f"{key} and training.{old}_batch_size both set the batch size: remove one.")
        values[key] = sequences * length if sequences > 0 else -1
    return global_rows is not None
