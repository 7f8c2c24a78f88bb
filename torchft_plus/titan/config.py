"""The validated configuration of one training process, from the run file, the command line and the environment.

This module imports neither torch nor torchtitan. The ``config`` module of each adapter converts the result to
torchtitan's config.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from lighthouse.common.addresses import IN_FILE
from lighthouse.common.security import Security
from torchft_plus.core.config import ConfigError, FaultTolerance, RunFile, check_lighthouse
from torchft_plus.core.config.options import Options
from torchft_plus.core.config.overrides import Override, parse_overrides
from torchft_plus.core.config.paths import Expander
from torchft_plus.core.config.resolution import resolve
from torchft_plus.core.config.run_file import AUTOSAVE_UNDER_TITAN, NO_FILE
from torchft_plus.core.config.variables import OF_GROUP
from torchft_plus.core.device.environment import watchdog_floor_s
from torchft_plus.core.process.verify_orders import STOCK_VARIABLE
from torchft_plus.titan.command_line import split
from torchft_plus.titan.schema import Tables, check_tables, override


@dataclass(frozen=True, kw_only=True)
class TitanConfig:
    """The validated configuration of a run, for one replica group."""

    fault_tolerance: FaultTolerance
    tables: Tables = field(default_factory=dict[str, dict[str, object]])
    """torchtitan's tables with overrides applied, using the key names of torchtitan 0.2.2."""
    native: tuple[str, ...] = ()
    """Arguments that are left for the installed torchtitan to parse."""
    function: str = ""
    """The config function, as "module:function". If set, ``tables`` is empty until ``adapters.complete``."""
    function_values: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """The run file's overrides of the function's result, using the field names of torchtitan's config."""
    made: Any = None
    """The function's result, adjusted for this group."""
    batch_in_tokens: bool = False
    """The batch sizes in ``tables`` count tokens instead of sequences, as in a recipe of torchtitan 0.4."""
    replica_index: int = 0
    """The virtual group whose data this group reads, 0 to ``group_size - 1``."""
    starting_groups: int = 0
    """``launch.replicas``, or 0 without a launcher."""
    group_ranks: int = 0
    """The number of ranks in a group, or 0 if it is unknown."""
    on_gpus: bool = False
    """Whether the ranks compute on GPUs: the run file asks for them, or this rank has found one."""
    dump_folder: str = ""
    """torchtitan's folder for all groups, in which each has its own. Set by ``for_group``."""
    saves_unfinished: bool = True
    """Whether a job without a checkpointer saves when it ends early. False after ``checkpointer = false``."""
    names_resume_step: bool = False
    """Whether the command line has ``--resume-step``, which needs checkpoints."""
    lighthouse: str = ""
    """host:port."""
    security: Security = field(default_factory=Security)
    notes: tuple[str, ...] = ()
    """Log messages about settings that take effect differently from how the run file states them."""
    warnings: tuple[str, ...] = ()
    """Warnings about the run file that apply on any machine. ``check`` and ``run`` print them too."""

    @property
    def replica_name(self) -> str:
        """The stable name of this group."""
        return self.fault_tolerance.replica_name

    @property
    def global_batch_key(self) -> str:
        """The name under which the user sets the global batch size."""
        return "training.num_tokens_per_train_step" if self.batch_in_tokens else "training.global_batch_size"

    @property
    def checkpoint_table(self) -> str:
        """The name under which the user sets the checkpoints' keys. Recipes changed it in torchtitan 0.4."""
        return "checkpointer" if self.batch_in_tokens else "checkpoint"

    @property
    def offloads(self) -> bool:
        """Whether FSDP2 keeps the parameters and their gradients on the CPU."""
        return bool(self.tables.get("training", {}).get("enable_cpu_offload"))

    @property
    def is_constant(self) -> bool:
        """Whether the configuration has a constant batch, by name or by default. ``batch_choice`` has the exceptions."""
        return self.fault_tolerance.batch_mode == "constant"

    @property
    def group_size(self) -> int:
        """Number of groups that share the data."""
        return max(1, self.fault_tolerance.group_size)

    @property
    def batch_groups(self) -> int:
        """Number of groups over which the global batch counts if it is not constant: those that the run starts with."""
        return self.starting_groups or self.group_size


def read(
    arguments: Sequence[str],
    environment: Mapping[str, str] = os.environ,
    *,
    elsewhere: bool = False,
    has_gpu: bool = False,
) -> TitanConfig:
    """Read ``--job.config_file FILE``, ``--module M --config C`` or both, and ``[--section.key value]...``.

    Args:
        arguments: The command line without the program name.
        environment: Its variables override the file, and the command line overrides both. Also used to expand paths.
        elsewhere: The run is only being checked here, so the files and variables that it names need not exist.
        has_gpu: This process is a rank with a GPU, which torchtitan uses whatever the run file says.

    Raises:
        ConfigError: The configuration is invalid. The message names the key and the fix.
    """
    line = split(arguments)
    run = RunFile.read(
        line.file or NO_FILE,
        line.own,
        environment=environment,
        may_be_empty=bool(line.function or line.theirs),
        launches=False,
    )
    table = run.fault_tolerance
    if environment.get(STOCK_VARIABLE):
        table = replace(table, enable=False)
    table, notes = _placed(table, line.own, environment, elsewhere)
    paths = Expander(environment, elsewhere)
    config = TitanConfig(
        fault_tolerance=table,
        replica_index=_index(table),
        starting_groups=run.launch.replicas if run.has_launch else 0,
        group_ranks=run.launch.ranks_per_replica if run.has_launch else _world_size(environment),
        on_gpus=has_gpu or run.uses_gpus,
        saves_unfinished=run.training.get("checkpointer") is not False,
        names_resume_step=any(re.match(r"--resume.step\b", word) for word in line.theirs),
        lighthouse=table.lighthouse,
    )
    if table.enable:
        config = replace(
            config,
            security=Security() if elsewhere else run.security.given(environment),
            notes=notes,
        )
    if (function := line.function or run.training.get("run")) is not None:
        if not isinstance(function, str) or not re.fullmatch(r"\w+(\.\w+)*:\w+", function):
            raise ConfigError(f'run is {function!r}, expected "package.module:function".')
        values = paths.table({key: value for key, value in run.training.items() if key != "run"})
        native = tuple(paths.flags(line.theirs))
        warnings = (*run.warnings, *paths.warnings)
        return replace(config, function=function, function_values=values, native=native, warnings=warnings)
    written = run.training if config.saves_unfinished else without_checkpointer(run.training)
    document, rest = override(written, parse_overrides(line.theirs))
    job: Any = document.get("job")
    custom = isinstance(job, dict) and bool(document["job"].get("custom_config_module"))
    tables = check_tables(document, open_ended=custom)
    tables.get("job", {}).pop("config_file", None)
    config = replace(config, tables=paths.table(tables), native=tuple(paths.flags(rest)))
    return for_group(replace(config, warnings=(*run.warnings, *paths.warnings)))


def without_checkpointer(values: Mapping[str, Any]) -> dict[str, Any]:
    """Translate ``checkpointer = false`` for the configs that have a ``checkpoint`` table instead."""
    translated = {key: value for key, value in values.items() if key != "checkpointer"}
    if isinstance(table := translated.get("checkpoint", {}), dict):
        translated["checkpoint"] = table | {"enable": False}
    return translated


def _world_size(environment: Mapping[str, str]) -> int:
    text = environment.get("WORLD_SIZE", "")
    return int(text) if text.isdecimal() else 0


def for_group(config: TitanConfig) -> TitanConfig:
    """Validate ``tables`` against the fault tolerance settings, and set this group's folder and batch size.

    Raises:
        ConfigError: A value or a combination is invalid.
    """
    tables = config.tables
    _check_finite(tables)
    if config.names_resume_step and not tables.get("checkpoint", {}).get("enable"):
        raise ConfigError("--resume-step needs checkpoints: enable them.")
    if not config.fault_tolerance.enable:
        return config
    _check_enabled(config)
    config = replace(config, dump_folder=str(tables.get("job", {}).get("dump_folder", "./outputs")))
    if config.fault_tolerance.batch_mode == "wait" and config.batch_groups < config.group_size:
        raise ConfigError(
            f'with fault_tolerance.batch = "wait" each step needs all {config.group_size} groups, but the run starts with'
            f" {config.batch_groups}: remove launch.max_replicas."
        )
    if config.is_constant and config.fault_tolerance.weighting == "equal":
        warning = 'fault_tolerance.weighting = "equal" needs batch = "elastic": a constant batch is weighted by tokens'
        config = replace(config, warnings=(*config.warnings, warning))
    if config.group_size == 1:
        return config
    if config.batch_groups < config.group_size and not config.is_constant:
        warning = (
            f"the data is split for launch.max_replicas = {config.group_size} groups, and the data of a group is read"
            " only while that group runs. With a constant batch, any number of groups read all of it"
        )
        config = replace(config, warnings=(*config.warnings, warning))
    return share_batch(
        _raise_watchdog_timeouts(replace(config, tables=own_folder(tables, config.replica_name)))
    )


_COMM_TIMEOUTS_S = {"init_timeout_seconds": 300, "train_timeout_seconds": 100}
"""torchtitan's defaults for the timeouts of the collectives within a group."""


def default_comm_timeouts_s(options: Options) -> dict[str, int]:
    """Return the plugin's values for these keys, which wait out a paused rank."""
    patient_s = math.ceil((options.busy_timeout_ms + options.timeout_ms) / 1000)
    return {key: max(default, patient_s) for key, default in _COMM_TIMEOUTS_S.items()}


def _raise_watchdog_timeouts(config: TitanConfig) -> TitanConfig:
    """Let torch's groups wait out a paused rank by default, and on GPUs always outlast a collective between groups."""
    table = config.fault_tolerance
    comm = config.tables.get("comm", {})
    floor_s = watchdog_floor_s(2 * table.timeout_ms) if config.on_gpus else 0
    unset = {
        key: max(default_comm_timeouts_s(table)[key], floor_s)
        for key, default in _COMM_TIMEOUTS_S.items()
        if key not in comm or (config.function and comm[key] == default)  # A function sets every key.
    }
    short = [key for key in _COMM_TIMEOUTS_S if key not in unset and comm[key] < floor_s]
    warnings = [
        f"comm.{key} = {comm[key]} would let torch's watchdog end every group before a stalled collective between groups"
        f" is aborted; using {floor_s}, which is twice fault_tolerance.timeout_ms plus a minute"
        for key in short
    ]
    tables = {**config.tables, "comm": {**comm, **unset, **dict.fromkeys(short, floor_s)}}
    return replace(config, tables=tables, warnings=(*config.warnings, *warnings))


def _check_finite(tables: Tables) -> None:
    for name, table in tables.items():
        for key, value in table.items():
            no_clipping = (key, value) == ("max_norm", math.inf)
            if isinstance(value, float) and not math.isfinite(value) and not no_clipping:
                raise ConfigError(f"{name}.{key} is {value}, but it must be a finite number.")


def _bare_address(address: str) -> str:
    return re.sub(r"^https?://|/$", "", address)


def _placed(
    table: FaultTolerance, overrides: Sequence[Override], environment: Mapping[str, str], elsewhere: bool
) -> tuple[FaultTolerance, tuple[str, ...]]:
    """Return ``table`` with this group's name and Lighthouse, and a note for each that a variable has overridden."""
    named = [key for section, key, text in overrides if section == "fault_tolerance" and text]
    if environment.get("TORCHFT_PLUS_LAUNCHED"):
        named = []  # The launcher has chosen both, and passes the same overrides on to all its groups.
    written = {key: getattr(table, key) for key in OF_GROUP}
    given = {key: value for key, value in written.items() if key in named}
    found = resolve(FaultTolerance, OF_GROUP, given=given, environment=environment, file=written)
    name = found.values["replica_id"]
    address = found.values["lighthouse"]
    if address.startswith(IN_FILE) and "lighthouse" not in found.variables:
        paths = Expander(environment, elsewhere or not table.enable)
        address = IN_FILE + paths.path(address.removeprefix(IN_FILE), "fault_tolerance.lighthouse")
    placed = replace(
        table, replica_id=int(name) if str(name).isdecimal() else name, lighthouse=_bare_address(address)
    )
    has_changed = {
        "replica_id": placed.replica_name != table.replica_name,
        "lighthouse": placed.lighthouse != _bare_address(table.lighthouse),
    }
    notes = [
        f"{variable}={environment[variable]} overrides fault_tolerance.{key} = {written[key]!r}"
        for key, variable in found.variables.items()
        if written[key] and has_changed[key]
    ]
    return placed, tuple(notes)


def share_batch(config: TitanConfig) -> TitanConfig:
    """Divide ``training.global_batch_size``, which covers all groups, because the stock trainer sees only one group."""
    training = config.tables.get("training", {})
    groups = config.batch_groups
    size = training.get("global_batch_size", -1)
    if size <= 0 or groups == 1 or config.is_constant:
        return config
    key = config.global_batch_key
    if size % groups:
        raise ConfigError(
            f"{key} is {size}: it counts over all {groups} groups, so make it a multiple of {groups}."
        )
    note = f"{key} = {size} counts over all {groups} groups, {size // groups} each"
    config = replace(
        config, tables={**config.tables, "training": {**training, "global_batch_size": size // groups}}
    )
    if config.batch_in_tokens:
        return replace(config, notes=(*config.notes, note))
    return replace(config, warnings=(*config.warnings, note))


def own_folder(tables: Tables, replica_name: str) -> Tables:
    """Give each group its own folder, since ranks of different groups have equal numbers and would share file names.

    ``job.dump_folder`` (logs, traces) gets a subfolder. ``checkpoint.folder`` keeps its location, because all
    groups share it.
    """
    base = str(tables.get("job", {}).get("dump_folder", "./outputs"))
    if "://" in base:
        return tables
    job = {**tables.get("job", {}), "dump_folder": os.path.join(base, replica_name)}
    checkpoint = dict(tables.get("checkpoint", {}))
    folder = str(checkpoint.get("folder", "checkpoint"))
    if "://" not in folder:
        checkpoint["folder"] = os.path.abspath(os.path.join(base, folder))
    return {**tables, "job": job, "checkpoint": checkpoint}


def _index(table: FaultTolerance) -> int:
    """Return the number at the end of the replica's name."""
    if isinstance(table.replica_id, int):
        index: int | None = table.replica_id
    else:
        digits = re.search(r"\d+$", table.replica_id)
        index = int(digits.group()) if digits else None
    size = max(1, table.group_size)
    if index is None:
        raise ConfigError(
            f"replica_id {table.replica_id!r} does not end in a number, so it is unknown which data it reads:"
            f" name it replica_0 to replica_{size - 1}."
        )
    if table.enable and index >= size:
        raise ConfigError(
            f"replica_id is {table.replica_id!r}, but fault_tolerance.group_size = {size} allows the numbers"
            f" 0 to {size - 1} only: raise group_size, or correct replica_id (or REPLICA_ID)."
        )
    return index


def _check_enabled(config: TitanConfig) -> None:
    """Reject settings that are incompatible with fault tolerance."""
    if not config.lighthouse:
        raise ConfigError(
            "No Lighthouse is named: set TORCHFT_LIGHTHOUSE=host:port or fault_tolerance.lighthouse, "
            "or fault_tolerance.enable = false."
        )
    check_lighthouse("TORCHFT_LIGHTHOUSE", config.lighthouse)
    if config.fault_tolerance.checkpoint_on_sigterm and not config.tables.get("checkpoint", {}).get("enable"):
        raise ConfigError(
            "fault_tolerance.checkpoint_on_sigterm needs checkpoint.enable = true, or a recipe with a checkpointer."
        )
    if config.fault_tolerance.names_autosave:
        raise ConfigError(AUTOSAVE_UNDER_TITAN)
    if config.tables.get("optimizer", {}).get("early_step_in_backward"):
        raise ConfigError(
            "optimizer.early_step_in_backward steps before the groups' gradients are averaged: remove it, "
            "or set fault_tolerance.enable = false."
        )
    _check_semi_sync(config)
    if config.tables.get("comm", {}).get("mode", "default") != "default":
        raise ConfigError(
            "comm.mode simulates the ranks, which fault tolerance cannot use: remove it, or disable fault tolerance."
        )


DEFAULT_STEPS = 10_000
"""torchtitan's default for ``training.steps``."""


def _check_semi_sync(config: TitanConfig) -> None:
    """Reject settings that are incompatible with DiLoCo and LocalSGD."""
    table = config.fault_tolerance.windows
    if table.semi_sync_method is None:
        return
    window = table.steps_per_commit
    steps = config.tables.get("training", {}).get("steps", DEFAULT_STEPS)
    if steps % window:
        raise ConfigError(
            f"training.steps is {steps}: with fault_tolerance.semi_sync_method it must be a multiple of the {window} steps"
            f" between two syncs, because a run ends with a sync: make it {steps // window * window or window}"
            f" or {(steps // window + 1) * window}."
        )
    pipeline = config.tables.get("parallelism", {}).get("pipeline_parallel_degree", 1)
    if pipeline > 1 and table.fragments > 1:
        raise ConfigError(
            f"fault_tolerance.num_fragments is {table.fragments}, but with parallelism.pipeline_parallel_degree ="
            f" {pipeline} a rank may hold no parameter of a fragment: set num_fragments = 1."
        )
