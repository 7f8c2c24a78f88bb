"""Early checks for errors that torchtitan would find only while building its trainer, or in its first step."""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Callable
from dataclasses import replace
from importlib.metadata import version as installed
from pathlib import Path
from typing import Any

from lighthouse.common import strict_paths
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.overrides import override_value, parse_overrides
from torchft_plus.core.config.spellings import respell
from torchft_plus.core.config.urls import protocol_problem
from torchft_plus.core.process.patching import replaced
from torchft_plus.titan import versions
from torchft_plus.titan.adapters import complete, load_adapter
from torchft_plus.titan.backend import backend_for
from torchft_plus.titan.config import TitanConfig, read, share_batch
from torchft_plus.titan.training.split import UNNORMALIZED_PIPELINE, may_wait

_DEGREES = ("data_parallel_replicate", "context_parallel", "tensor_parallel", "pipeline_parallel")


def check_run(
    run: RunFile,
    warnings: list[str],
    *,
    thorough: bool,
    elsewhere: bool,
    require_files: bool = True,
    on_config: Callable[[TitanConfig], None] | None = None,
) -> list[str]:
    """Run the TorchTitan part of ``launch.check.check``, and return descriptions of what was not checked.

    Args:
        run: The run file.
        warnings: Any warnings are appended to this list.
        thorough: Also import torchtitan and build its config.
        elsewhere: The run executes on another machine, so the tokenizer, the data and the variables in their paths
            need not exist here.
        require_files: With False, a missing tokenizer or dataset is only a warning.
        on_config: Gets the completed config, so that the caller need not call the recipe again.
    """
    version = versions.check_installed()
    config = _read(run, elsewhere)
    warnings += versions.warnings()
    if config.function and not thorough and version >= (0, 3):
        warnings += _with_given_batch(config).warnings
        return [f"what {config.function} returns"]
    with replaced(sys, path=_import_folders(run)):
        config = complete(config, version)
        check_layout(config, version, run.launch.ranks_per_replica if run.has_launch else None)
        check_checkpoint_folder(config, version, elsewhere)
        if run.uses_gpus and config.fault_tolerance.enable:
            backend_for(config, "cuda")
        if thorough:
            load_adapter(version).settings(config)
    if on_config is not None:
        on_config(config)
    if not elsewhere:
        try:
            _check_files(config)
        except ConfigError as error:
            if require_files:
                raise
            warnings.append(f"the run cannot start unless its hosts have what this machine lacks: {error}")
    warnings += config.warnings
    return ["the contents of data, tokenizer and checkpoints", "whether the model fits into memory"]


def config_of(run: RunFile) -> TitanConfig:
    """Return the run's config with its tables. Only a recipe needs torchtitan for that. Raises ConfigError."""
    config = _read(run, elsewhere=True)
    if not config.function:
        return config
    with replaced(sys, path=_import_folders(run)):
        return complete(config, versions.check_installed())


def micro_batches_of(run: RunFile, config: TitanConfig) -> tuple[int | None, int]:
    """Return the micro-batches in a constant global batch, and the most parts into which one of them can be split.

    The first is 0 if no global batch size is set, and None if a group's number of ranks is unknown.
    """
    table: dict[str, Any] = config.tables.get("parallelism", {})
    training: dict[str, Any] = config.tables.get("training", {})
    degrees = {name: max(1, table.get(f"{name}_degree", 1)) for name in _DEGREES}
    local = max(1, training.get("local_batch_size", 8))
    sequences = local // training["seq_len"] if config.batch_in_tokens else local
    parts = 1 if degrees["pipeline_parallel"] > 1 else max(1, sequences)
    if (size := training.get("global_batch_size", -1)) <= 0:
        return 0, parts
    if (shard := table.get("data_parallel_shard_degree", -1)) < 1:
        if not run.has_launch:
            return None, parts
        shard = max(1, run.launch.ranks_per_replica // math.prod(degrees.values()))
    return size // (local * shard * degrees["data_parallel_replicate"]), parts


def _read(run: RunFile, elsewhere: bool) -> TitanConfig:
    environment = {
        name: value
        for name, value in (os.environ | run.launch.env).items()
        if name not in ("REPLICA_ID", "WORLD_SIZE")
    }
    environment["TORCHFT_LIGHTHOUSE"] = run.fault_tolerance.lighthouse or "127.0.0.1:1"
    if run.has_launch:
        environment["TORCHFT_PLUS_LAUNCHED"] = "1"
    return read(
        ["--job.config_file", str(run.path), *run.trainer_arguments], environment, elsewhere=elsewhere
    )


def _import_folders(run: RunFile) -> list[str]:
    """Return where the ranks will search for the user's modules."""
    return [os.getcwd(), *run.launch.env.get("PYTHONPATH", "").split(os.pathsep), *sys.path]


def _with_given_batch(config: TitanConfig) -> TitanConfig:
    """Split the global batch size that the run file or an override sets for a config function, without calling it."""
    training: Any = config.function_values.get("training")
    size = config.function_values["training"].get("global_batch_size") if isinstance(training, dict) else None
    for section, key, text in parse_overrides(config.native):
        if (section, key) == ("training", "global_batch_size"):
            size = override_value(text, int, "training.global_batch_size")
    size = respell(size, int)
    if type(size) is not int or config.group_size == 1:
        return config
    return share_batch(replace(config, tables={"training": {"global_batch_size": size}}))


def check_layout(config: TitanConfig, version: tuple[int, int], ranks: int | None) -> None:
    """Raise ConfigError unless the parallelism degrees and batch sizes fit a group of ``ranks`` ranks (None: unknown)."""
    table: dict[str, Any] = config.tables.get("parallelism", {})
    degrees = {name: table.get(f"{name}_degree", 1) for name in _DEGREES}
    if (
        degrees["pipeline_parallel"] > 1
        and version == (0, 3)
        and versions.numbers(installed("torch")) < (2, 14, 0)
    ):
        raise ConfigError(
            "parallelism.pipeline_parallel_degree is above 1, which torchtitan 0.3 cannot run on a torch before 2.14:"
            " use torchtitan 0.2.2, or a newer torch."
        )
    constant = config.fault_tolerance.enable and config.is_constant
    if constant and degrees["pipeline_parallel"] > 1 and version < (0, 3) and not may_wait(config):
        raise ConfigError(UNNORMALIZED_PIPELINE)
    shard = table.get("data_parallel_shard_degree", -1)
    others = max(1, math.prod(degrees.values()))
    if shard < 0:
        shard = max(1, (ranks or 1) // others)
    if ranks is not None and shard * others != ranks:
        degrees["data_parallel_shard"] = shard
        named = " x ".join(f"{name}_degree {degree}" for name, degree in degrees.items() if degree != 1)
        raise ConfigError(
            f"[parallelism] needs {shard * others} ranks in a group ({named or 'all degrees are 1'}), and there are {ranks}:"
            " change the degrees, or launch.ranks_per_replica."
        )
    experts = table.get("expert_parallel_degree", 1) * table.get("expert_tensor_parallel_degree", 1)
    sharing = shard * degrees["context_parallel"] * degrees["tensor_parallel"]
    if ranks is not None and table.get("expert_parallel_degree", 1) > 1 and sharing % max(1, experts):
        raise ConfigError(
            f"parallelism.expert_parallel_degree spreads the experts over {experts} ranks: that must divide the {sharing}"
            " ranks of a group that share one copy of a layer, because experts are not spread over groups."
        )
    training: dict[str, Any] = config.tables.get("training", {})
    own = training.get("global_batch_size", -1)
    unit = max(1, training.get("local_batch_size", 8) * shard * degrees["data_parallel_replicate"])
    if own > 0 and own % unit:
        groups = config.batch_groups if config.fault_tolerance.enable and not constant else 1
        raise ConfigError(
            f"{config.global_batch_key} is {own * groups}: make it a multiple of {unit * groups}, which is"
            f" {'the tokens of a rank in one pass' if config.batch_in_tokens else 'local_batch_size'}"
            f" x data-parallel ranks of a group{'' if constant else ' x groups'}."
        )
    validation: dict[str, Any] = config.tables.get("validation", {})
    has_full_pass = validation.get("enable") and validation.get("steps", -1) == -1
    if has_full_pass and version >= (0, 4) and shard * degrees["data_parallel_replicate"] > 1:
        raise ConfigError(
            f"{'validator' if config.function else 'validation'}.steps is -1 (the whole dataset), which this torchtitan"
            " cannot validate with several data-parallel ranks in a group: set a positive number of steps."
        )


def check_checkpoint_folder(config: TitanConfig, version: tuple[int, int], elsewhere: bool = False) -> None:
    """Raise ConfigError if checkpoints go to a URL that torchtitan cannot open. ``elsewhere`` is as in ``check_run``."""
    table: dict[str, Any] = config.tables.get("checkpoint", {})
    key = f"{config.checkpoint_table}.folder"
    folder = str(table.get("folder", "checkpoint"))
    if "://" not in folder and not os.path.isabs(folder):
        key = "dump_folder" if config.function else "job.dump_folder"
        folder = str(config.tables.get("job", {}).get("dump_folder", ""))
    if not table.get("enable") or "://" not in folder:
        return
    if version < (0, 3):
        raise ConfigError(
            f"{key} is a URL, but torchtitan 0.2 finds checkpoints only on a disk: give a path, or use torchtitan"
            " 0.3 or newer."
        )
    if elsewhere:
        return
    if problem := protocol_problem(folder):
        raise ConfigError(f"{key} {problem}.")


def _check_files(config: TitanConfig) -> None:
    model = config.tables.get("model", {})
    training = config.tables.get("training", {})
    paths = {
        "model.hf_assets_path": model.get("tokenizer_path")
        or model.get("hf_assets_path", "./tests/assets/tokenizer")
    }
    if training.get("dataset", "c4_test") == "c4_test":  # The paths of other data sets may be names on a hub.
        paths["training.dataset_path"] = training.get("dataset_path") or "tests/assets/c4_test"
    for key, path in paths.items():
        if not strict_paths.exists(Path(path)):
            if config.function:
                key = key.removeprefix("model.").replace("training.", "dataloader.")
            raise ConfigError(
                f"{key} is {path!r}, which does not exist: correct the path. For a debug model,"
                " `python -m torchft_plus.titan.assets --out outputs/assets` creates a small tokenizer and dataset;"
                " for a real one, see docs/torchtitan.md#get-the-tokenizer-and-the-data."
            )
