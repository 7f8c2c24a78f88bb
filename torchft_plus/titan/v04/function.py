"""Calls the recipes of torchtitan 0.4 and later: functions that return a ``Trainer.Config``, possibly for a custom trainer."""

from __future__ import annotations

import dataclasses
import importlib
import importlib.util
import inspect
import pprint
from collections.abc import Callable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any

from torchtitan.trainer import Trainer

from torchft_plus.core.config import ConfigError
from torchft_plus.titan.config import TitanConfig, for_group
from torchft_plus.titan.conversion import torchtitan_validation
from torchft_plus.titan.fields import typed_value
from torchft_plus.titan.schema import Tables
from torchft_plus.titan.setup_errors import SetupError, setting_up
from torchft_plus.titan.v04 import old_names
from torchft_plus.titan.v04.config import fit_to_machine, with_dotted_values
from torchft_plus.titan.v04.flags import parse_flags
from torchft_plus.titan.v04.installed import TITAN
from torchft_plus.titan.v04.refusals import FURTHER_GRAPHS, NO_GRAPHS

_STOCK_RECIPES = ("torchtitan_recipes.models", "torchtitan_recipes.tests.models")
_LENGTH = TITAN.key_for("training.max_context_length")
_BACKEND = "comm.backend"
_TIMEOUTS = ("init_timeout_seconds", "train_timeout_seconds")
_BUILT_INTO_MODEL = ("parallelism.enable_sequence_parallel", "parallelism.expert_parallel_degree")
"""The keys of ``parallelism`` that torchtitan reads when it creates a model's config."""
_OLDER_EXTRAS = " or ".join(f'".[{extra}]"' for extra in TITAN.older_extras)
_OLDER_RECIPE = (
    f". If the recipe was written for an older torchtitan, port it to {TITAN.version}, or install that version in a clone of"
    f" torchft-plus: pip install {_OLDER_EXTRAS}."
)


def call(config: TitanConfig) -> TitanConfig:
    """Call the recipe ``config.function``, apply the run file's values and then the command line's, and validate.

    Returns:
        ``config`` with ``made`` and ``tables`` filled in.

    Raises:
        ConfigError: The recipe cannot be called, or a key, a value or a combination is invalid.
        SystemExit: The config was printed because of ``--print-config``.
    """
    flags = parse_flags(config.native)
    prints = flags.pop("print_config", None)
    step = flags.pop("resume_step", None)
    values = old_names.renamed(dict(_dotted(config.function_values))) | old_names.renamed(flags)
    recipe, warnings = _find(config.function)
    with torchtitan_validation():
        made = _build(config.function, recipe, values)
        notes = fit_to_machine(made) + _fit_to_fault_tolerance(made, config.fault_tolerance.enable)
        sequences = old_names.apply(made, values)
        made = with_dotted_values(made, values)
        if step is not None:
            if made.checkpointer is None:
                raise ConfigError("--resume-step needs a checkpointer: add one to the recipe.")
            made = with_dotted_values(made, {"checkpointer.load_step": step})
    if warnings:
        warnings[0] += (
            f": it trains on {made.training.num_tokens_per_microbatch_per_dp_rank} tokens per micro-batch, with a"
            f" context length of {TITAN.value_of(made, _LENGTH)}"
        )
    if prints:
        pprint.pprint(made)
        raise SystemExit(0)
    if "checkpointer" in values:
        config = dataclasses.replace(config, saves_unfinished=made.checkpointer is not None)
    config = dataclasses.replace(
        config, made=made, notes=(*config.notes, *notes), warnings=(*config.warnings, *warnings)
    )
    return _for_group(config, in_sequences=sequences)


def _dotted(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _dotted(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def _find(function: str) -> tuple[Callable[..., Any], list[str]]:
    """Import the recipe. Also return a warning if ``function`` is a short name of 0.3, such as "llama3:llama3_8b"."""
    module, name = function.split(":")
    with setting_up():
        try:
            is_short = "." not in module and importlib.util.find_spec(module) is None
            stock = [f"{package}.{module}" for package in _STOCK_RECIPES if is_short]
            modules = [candidate for candidate in stock if importlib.util.find_spec(candidate)] or [module]
            for candidate in modules:
                if callable(recipe := getattr(importlib.import_module(candidate), name, None)):
                    warning = (
                        f"{function} is {candidate}:{name} in torchtitan {TITAN.version}, and its values may"
                        " differ from 0.3's"
                    )
                    return recipe, [] if candidate == module else [warning]
        except ImportError as error:
            raise ConfigError(f"{function} cannot be called: {error}{_version_hint(error)}") from error
    raise ConfigError(f"{function} cannot be called: function {name!r} not found in {' or '.join(modules)}.")


def _version_hint(error: ImportError) -> str:
    if (error.name or "").partition(".")[0] != "torchtitan":
        return ""
    return _OLDER_RECIPE


def _build(function: str, recipe: Callable[..., Any], values: dict[str, Any]) -> Any:
    """Call the recipe with the context length and the parallelism in ``values``, since its model depends on them."""

    def called(**arguments: Any) -> Any:
        try:
            with setting_up():
                made = recipe(**arguments)
        except SetupError as error:
            if isinstance(error.__cause__, AttributeError | TypeError):  # It may set a field that has moved.
                raise SetupError(f"{error}{_OLDER_RECIPE}") from error.__cause__
            raise
        if not isinstance(made, Trainer.Config):
            raise ConfigError(f"{function} must return a Trainer.Config, not {type(made).__name__}.")
        return made

    try:
        parameters = inspect.signature(recipe).parameters
    except ValueError:  # Some built-in functions have no signature.
        parameters = {}
    length = typed_value(values.pop(_LENGTH), int, _LENGTH) if _LENGTH in values else None
    arguments: dict[str, Any] = {"seq_len": length} if length is not None and "seq_len" in parameters else {}
    made = called(**arguments)
    _refuse_other_trainers(function, made)
    if length not in (None, TITAN.value_of(made, _LENGTH)):
        raise _fixed(function, _LENGTH, "seq_len")
    given = {name: value for name, value in values.items() if name.startswith("parallelism.")}
    if not given:
        return made
    parallelism = with_dotted_values({"parallelism": made.parallelism}, given)["parallelism"]
    if "parallelism" in parameters:
        made = called(**arguments, parallelism=parallelism)
    for key in _BUILT_INTO_MODEL:
        if TITAN.value_of(SimpleNamespace(parallelism=parallelism), key) != TITAN.value_of(made, key):
            raise _fixed(function, TITAN.key_for(key), "parallelism")
    return made


def _fixed(function: str, key: str, parameter: str) -> ConfigError:
    return ConfigError(
        f"{key} cannot be overridden, because {function} builds it into the model's config: change it in the"
        f" recipe, or give the recipe a parameter named {parameter}."
    )


def _refuse_other_trainers(function: str, made: Any) -> None:
    if hasattr(made, "fault_tolerance"):
        raise ConfigError(
            f"{function} configures torchtitan's own fault-tolerant trainer: name a recipe for the plain trainer,"
            " as in docs/torchtitan.md."
        )
    if type(made.model).__module__.startswith("torchtitan.models.flux"):
        raise ConfigError(f"{function} trains flux: only language models are supported.")


def _fit_to_fault_tolerance(made: Any, enabled: bool) -> list[str]:
    if not enabled:
        return ["fault_tolerance.enable is not set, so torchtitan's trainer runs without fault tolerance"]
    if TITAN.value_of(made, NO_GRAPHS):
        return []
    TITAN.set_value(made, NO_GRAPHS, True)
    for key in FURTHER_GRAPHS:
        TITAN.set_value(made, key, False)
    return [
        f"{TITAN.key_for(NO_GRAPHS)} is set, because gradient hooks do not run in a graph's replay. Under DiLoCo, the"
        " run file may set it to false"
    ]


def _for_group(config: TitanConfig, *, in_sequences: bool) -> TitanConfig:
    """Validate ``config.made``, and set this group's folders and share of the batch in it."""
    made = config.made
    training = config.made.training
    backend = TITAN.value_of(made, _BACKEND)
    if config.fault_tolerance.enable and backend != "default":
        raise ConfigError(
            f"{TITAN.key_for(_BACKEND)} is {backend!r}, which simulates the ranks: remove it, or disable fault"
            " tolerance."
        )
    tables = _tables(made)
    # A batch that was given in sequences is divided, and reported, in sequences.
    unit = TITAN.value_of(made, _LENGTH) if in_sequences and training.num_tokens_per_train_step > 0 else 1
    tables["training"]["global_batch_size"] = training.num_tokens_per_train_step // unit
    config = for_group(dataclasses.replace(config, tables=tables, batch_in_tokens=unit == 1))
    training.num_tokens_per_train_step = config.tables["training"]["global_batch_size"] * unit
    made.dump_folder = config.tables["job"]["dump_folder"]
    for key, value in config.tables["comm"].items():
        TITAN.set_value(made, f"comm.{key}", value)
    if made.checkpointer is not None:
        TITAN.set_value(made, "checkpointer.folder", config.tables["checkpoint"]["folder"])
    return dataclasses.replace(config, tables=_tables(made), batch_in_tokens=True)


def _tables(made: Any) -> Tables:
    """Return the values that run file validation reads, under their 0.2.2 names, with batch sizes in tokens."""
    training = made.training
    parallelism = made.parallelism
    is_pipelined = parallelism.pipeline_parallel_degree > 1
    micro_batches = TITAN.value_of(made, "parallelism.num_pp_microbatches") if is_pipelined else 1
    path = old_names.local_dataset_path(made.dataloader)
    return {
        "job": {"dump_folder": made.dump_folder},
        "model": {"hf_assets_path": made.hf_assets_path},
        "training": {
            "steps": training.steps,
            "seq_len": TITAN.value_of(made, _LENGTH),
            "dataset": "c4_test" if path else "",
            "dataset_path": path,
            "local_batch_size": training.num_tokens_per_microbatch_per_dp_rank * micro_batches,
            "global_batch_size": training.num_tokens_per_train_step,
            "enable_cpu_offload": TITAN.value_of(made, "training.enable_cpu_offload"),
        },
        "parallelism": {
            field.name: getattr(parallelism, field.name) for field in dataclasses.fields(parallelism)
        },
        "comm": {key: TITAN.value_of(made, f"comm.{key}") for key in _TIMEOUTS},
        "checkpoint": {"enable": True, "folder": TITAN.value_of(made, "checkpointer.folder")}
        if made.checkpointer
        else {},
        "validation": {"enable": True, "steps": getattr(made.validator, "steps", 1)}
        if made.validator
        else {},
    }
