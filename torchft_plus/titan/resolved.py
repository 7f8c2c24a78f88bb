"""Turns torchtitan's config object into plain values, for the record of the launch. Pure."""

from __future__ import annotations

import dataclasses
import enum
import functools
import os
from collections.abc import Iterable, Mapping
from typing import Any, cast

import torch

from torchft_plus.titan.config import TitanConfig

_ADJUSTED = (
    "checkpoint.folder",
    "checkpointer.folder",
    "comm.init_timeout_seconds",
    "comm.train_timeout_seconds",
)
"""The plugin changes these if there are several groups, so they would differ after a change of size."""
_MOST_DEPTH = 16
_MOST_LISTED = 4
"""A longer list of components, such as the layers of a model, is recorded as one."""


def plain_config(config: Any, plugin: TitanConfig) -> dict[str, object]:
    """Return the config by its dotted keys, as it describes the whole job. Call before the trainer changes it."""
    values = {key: value for key, value in _flat(config, "", _MOST_DEPTH).items() if key not in _ADJUSTED}
    for key in values.keys() & {"dump_folder", "job.dump_folder"}:
        values[key] = plugin.dump_folder
    for key in values.keys() & {"training.global_batch_size", "training.num_tokens_per_train_step"}:
        if isinstance(share := values[key], int) and share > 0 and not plugin.is_constant:
            values[key] = share * plugin.batch_groups
    # The record has a limit, and a model has by far the most keys.
    return dict(sorted(values.items(), key=lambda entry: entry[0].startswith("model")))


def _flat(value: Any, key: str, depth: int) -> dict[str, object]:
    own: dict[str, object] = {}
    parts: Iterable[tuple[object, Any]] = ()
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        own = {f"{key}.class": type(value).__qualname__} if key else {}
        parts = [(one.name, getattr(value, one.name, None)) for one in dataclasses.fields(value)]
    elif isinstance(value, Mapping):
        parts = cast("Mapping[object, Any]", value).items()
    elif isinstance(value, functools.partial):
        call = cast("functools.partial[Any]", value)
        own = {key: _plain(call.func)}
        parts = [*enumerate(call.args), *call.keywords.items()]
    elif isinstance(value, list | tuple) and any(map(dataclasses.is_dataclass, cast(Any, value))):
        entries = list(cast("Iterable[Any]", value))
        if len(entries) > _MOST_LISTED and depth:
            return {
                f"{key}.length": len(entries),
                **_merged([_flat(one, f"{key}.*", depth - 1) for one in entries]),
            }
        parts = enumerate(entries)
    else:
        return {key: _plain(value)}
    for name, part in parts if depth else ():
        if not str(name).startswith("_"):
            own |= _flat(part, f"{key}.{_plain(name)}" if key else str(name), depth - 1)
    return own


def _merged(entries: list[dict[str, object]]) -> dict[str, object]:
    """Return each key's common value, or else its value in each entry."""
    merged: dict[str, object] = {}
    for key in dict.fromkeys(key for entry in entries for key in entry):
        values = [entry.get(key) for entry in entries]
        merged[key] = values[0] if values.count(values[0]) == len(values) else values
    return merged


def _plain(value: Any) -> object:
    """Name an object by its type or function. Its ``repr`` may hold an address, or a secret."""
    if isinstance(value, enum.Enum):
        return value.name
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, os.PathLike | torch.dtype):
        return str(cast(object, value))
    if isinstance(value, list | tuple):
        return [_plain(one) for one in cast("Iterable[Any]", value)]
    if isinstance(value, set | frozenset):
        return sorted(str(_plain(one)) for one in cast("Iterable[Any]", value))
    return getattr(value, "__qualname__", type(value).__qualname__)
