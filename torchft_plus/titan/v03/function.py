"""Support for torchtitan 0.3's config functions, which return a ``Trainer.Config``, possibly for a custom trainer."""

# Only one torchtitan can be installed where types are checked, and that is 0.4:
# pyright: reportMissingImports=false, reportAttributeAccessIssue=false, reportCallIssue=false

from __future__ import annotations

import dataclasses
import importlib
from typing import Any

from torchtitan.config.manager import ConfigManager
from torchtitan.trainer import Trainer

from torchft_plus.core.config import ConfigError
from torchft_plus.titan.command_line import renamed
from torchft_plus.titan.config import TitanConfig, for_group, without_checkpointer
from torchft_plus.titan.fields import with_values
from torchft_plus.titan.schema import Tables
from torchft_plus.titan.setup_errors import setting_up
from torchft_plus.titan.v03.config import apply_command_line, fit_to_machine

_SAME_NAMES = ("training", "parallelism", "checkpoint", "comm", "debug")
"""The tables that this plugin reads whose keys have the same names in 0.3 as in 0.2.2."""


def call(config: TitanConfig) -> TitanConfig:
    """Call ``config.function``, apply the run file's values and then the command line's, and validate the result.

    Returns:
        ``config`` with ``made`` and ``tables`` filled in.

    Raises:
        ConfigError: The function cannot be called, or a key, a value or a combination is invalid.
        SystemExit: torchtitan's parser rejected ``config.native``. It prints its own message and exits with status
            2.
    """
    made = _load(config.function)
    notes = fit_to_machine(made)
    if not config.fault_tolerance.enable:
        notes.append(
            "fault_tolerance.enable is not set, so torchtitan's trainer runs without fault tolerance"
        )
    elif not made.training.disable_cuda_graphs:
        made.training.disable_cuda_graphs = True
        notes.append(
            "training.disable_cuda_graphs is set, because gradient hooks do not run in a graph's replay"
        )
    values = config.function_values
    values = values if config.saves_unfinished else without_checkpointer(values)
    made = with_values(made, values, validate=False)  # The next line validates.
    made = apply_command_line(made, renamed(config.native, {"--resume_step": "--checkpoint.load_step"}))
    before = _tables(made)
    config = for_group(dataclasses.replace(config, tables=before, made=made, notes=(*config.notes, *notes)))
    made.dump_folder = config.tables["job"]["dump_folder"]
    for name in _SAME_NAMES:
        for key, value in config.tables[name].items():
            if value != before[name].get(key):
                setattr(getattr(made, name), key, value)
    return config


def with_trainer(made: Any, ours: type) -> Any:
    """Return a copy of the config ``made`` that builds a subclass of both ``ours`` and its original trainer class."""
    trainer = type(made._owner.__name__, (ours, made._owner), {})
    kind = type("Config", (type(made),), {"_owner": trainer})
    return kind(**{field.name: getattr(made, field.name) for field in dataclasses.fields(made) if field.init})


def _load(function: str) -> Any:
    module, name = function.split(":")
    with setting_up():
        try:
            made: Any = ConfigManager()._load_config(["--module", module, "--config", name])[0]  # pyright: ignore[reportPrivateUsage]
        except (ImportError, ValueError) as error:
            raise ConfigError(f"{function} cannot be called: {_reason(module, error)}") from error
    if not isinstance(made, Trainer.Config) or made.model_spec is None:
        raise ConfigError(f"{function} must return a Trainer.Config that has a model_spec.")
    if hasattr(made, "fault_tolerance"):
        raise ConfigError(
            f"{function} configures torchtitan's own fault-tolerant trainer: name a function for the plain trainer,"
            " as in docs/torchtitan.md."
        )
    if made.model_spec.name == "flux":
        raise ConfigError(f"{function} trains flux: only language models are supported.")
    return made


def _reason(module: str, error: Exception) -> Exception:
    """Return the underlying import error, which torchtitan hides when a module exists but cannot be imported."""
    for name in (f"{module}.config_registry", f"torchtitan.models.{module}.config_registry"):
        try:
            importlib.import_module(name)
        except ImportError as cause:
            if isinstance(error, ImportError) and not f"{name}.".startswith(f"{cause.name}."):
                return cause
    return error


def _tables(made: Any) -> Tables:
    """Return the values that run file validation reads, under their 0.2.2 names."""
    tables: Tables = {
        "job": {"dump_folder": made.dump_folder},
        "model": {"hf_assets_path": made.hf_assets_path},
    }
    for name in _SAME_NAMES:
        part = getattr(made, name)
        tables[name] = {field.name: getattr(part, field.name) for field in dataclasses.fields(part)}
    tables["training"] |= {key: getattr(made.dataloader, key, None) for key in ("dataset", "dataset_path")}
    return tables
