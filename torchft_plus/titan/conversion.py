"""Helpers for converting a run file's tables, which use torchtitan 0.2.2's names, to the configs of newer versions."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager
from typing import Any, Literal, cast

from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.spellings import respell
from torchft_plus.titan.schema import SECTIONS, Tables

AS_IN_0_2: dict[tuple[str, str], Any] = {
    ("parallelism", "disable_loss_parallel"): False,
    ("parallelism", "pipeline_parallel_expert_parallel_overlap"): True,
    ("parallelism", "context_parallel_rotate_method"): "allgather",
    ("parallelism", "expert_tensor_parallel_degree"): 1,
    ("parallelism", "expert_parallel_comm_backend"): "standard",
    ("optimizer", "early_step_in_backward"): False,
    ("memory_estimation", "enable"): False,
    ("experimental", "custom_import"): "",
    ("experimental", "custom_args_module"): "",
    ("model", "converters"): [],
}
"""Keys that have no equivalent since 0.3. Only their 0.2.2 default is accepted."""
_ATTENTION_SUFFIXES = {"_flex_attn": "flex", "_flex": "flex", "_varlen_attn": "varlen", "_varlen": "varlen"}


class Table:
    """The values of one table. Any that remain at ``finish`` have no equivalent in torchtitan ``version``."""

    def __init__(self, tables: Tables, name: str, version: str) -> None:
        self._name = name
        self._version = version
        self._values = dict(tables.get(name, {}))
        for key in list(self._values):
            if (name, key) in AS_IN_0_2 and self._values[key] == AS_IN_0_2[name, key]:
                del self._values[key]

    def take(self, key: str, default: Any = None) -> Any:
        """Remove and return the value of ``key``."""
        return self._values.pop(key, default)

    def rename(self, **names: str) -> Table:
        """Move values to other keys: ``new=old``."""
        for new, old in names.items():
            if old in self._values:
                self._values[new] = self._values.pop(old)
        return self

    def build(self, cls: Callable[..., Any], **more: Any) -> Any:
        """Build the torchtitan dataclass ``cls`` from all remaining values, and empty the table."""
        known = {f.name for f in dataclasses.fields(cast(Any, cls))}
        self.finish(known)
        values = {**more, **self._values}
        self._values = {}
        return cls(**values)

    def finish(self, known: set[str] | None = None) -> None:
        """Reject remaining keys that are not in ``known``.

        Raises:
            ConfigError: Such a key remains. The message names the first one.
        """
        for key in self._values:
            if known is None or key not in known:
                raise ConfigError(
                    f"{self._name}.{key} has no counterpart in torchtitan {self._version}: remove it,"
                    " or use torchtitan 0.2.2."
                )


def refuse_dropped_tables(tables: Tables, version: str) -> None:
    """Raise ConfigError for converters, and for the tables that only torchtitan 0.2 understands."""
    if converters := tables.get("model", {}).get("converters"):
        raise ConfigError(
            f"model.converters is {converters}, but torchtitan {version} configures quantization only in Python:"
            ' remove the key, name a config function with run = "module:function", or use torchtitan 0.2.2.'
        )
    for name in ("quantize", "memory_estimation", "experimental"):
        Table(tables, name, version).finish()
    if unknown := set(tables) - set(SECTIONS):
        raise ConfigError(
            f"[{min(unknown)}] has no counterpart in torchtitan {version}: remove it, or use torchtitan 0.2.2."
        )


def split_flavor(flavor: str, flavors: Collection[str], model: str) -> tuple[str, dict[str, str]]:
    """Return the matching one of ``flavors``, and the ``attn_backend`` that a 0.2.2 suffix such as "_flex" selects.

    Raises:
        ConfigError: ``flavors`` is not empty and has no match.
    """
    options: dict[str, str] = {}
    for suffix, backend in _ATTENTION_SUFFIXES.items():
        if flavor not in flavors and flavor.lower().endswith(suffix):
            flavor = flavor[: -len(suffix)]
            options = {"attn_backend": backend}
    if not flavors:
        return flavor, options
    flavor = respell(flavor, cast(Any, Literal)[*flavors])
    if flavor not in flavors:
        raise ConfigError(
            f"model.flavor is {flavor!r}, expected one of {', '.join(map(str, flavors))} for {model}."
        )
    return flavor, options


def take_validation_shape(validation: Table, tables: Tables, version: str) -> None:
    """Remove the batch shape from ``validation``. Raises ConfigError if it differs from the shape in training."""
    training = tables.get("training", {})
    for key, default in (("local_batch_size", 8), ("seq_len", 2048)):
        value = validation.take(key)
        if value is not None and value != training.get(key, default):
            raise ConfigError(
                f"validation.{key} is {value}, but torchtitan {version} validates with training.{key}"
                f" ({training.get(key, default)}): make them equal."
            )


@contextmanager
def torchtitan_validation() -> Generator[None]:
    """Convert the errors with which torchtitan's configs reject a value into ``ConfigError``."""
    try:
        yield
    except ConfigError:
        raise
    except (ValueError, AssertionError, NotImplementedError) as error:
        raise ConfigError(f"torchtitan rejects the configuration: {' '.join(str(error).split())}") from error
