"""The run file: one TOML document that describes a whole run.

Our tables are ``[fault_tolerance]``, ``[launch]``, ``[lighthouse]``, ``[security]`` and ``[[chaos]]``; every other table
belongs to the trainer and passes through unchanged. Ours are strict: an unknown key, a wrong type or a contradiction raises
``ConfigError`` before anything is started. docs/configuration.md explains each key.

A file may be UTF-8 or, with a byte order mark, UTF-16, and up to 1 MiB. Integers may be written as ``1e3``, and
choices in any case.
"""

# No `from __future__ import annotations` here: load_table reads the types of the fields.

import difflib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

from lighthouse.common.addresses import IN_FILE, NAME_RULE, is_address, is_name
from lighthouse.common.security import (
    TOKEN_VARIABLE,
    VARIABLES,
    Security,
    SecurityError,
    given_security,
    with_token,
)
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.communicators.backends import AUTO, BACKENDS, needs_gpu
from torchft_plus.core.config import toml_file
from torchft_plus.core.config.batch import BatchMode, BatchOptions, check_batch
from torchft_plus.core.config.chaos import Chaos, check_chaos, check_targets, respell_chaos
from torchft_plus.core.config.cluster import ClusterOptions, check_cluster
from torchft_plus.core.config.conflicts import conflict_with_exact_sums
from torchft_plus.core.config.errors import ConfigError
from torchft_plus.core.config.front_ends import SCRIPT, TORCHTITAN, FrontEndTraits
from torchft_plus.core.config.options import Options
from torchft_plus.core.config.overrides import (
    Override,
    as_arguments,
    flag_of,
    override_value,
    parse_overrides,
)
from torchft_plus.core.config.paths import Expander
from torchft_plus.core.config.restarts import MAX_HOSTS, RestartOptions, check_restarts
from torchft_plus.core.config.secret_arguments import is_secret
from torchft_plus.core.config.spellings import respell
from torchft_plus.core.config.tables import keys_of, load_table, number
from torchft_plus.core.config.top_level import check_top_level
from torchft_plus.core.config.unused_keys import unused_keys
from torchft_plus.core.config.variables import apply_variables, exported
from torchft_plus.core.config.windows import WindowOptions, check_windows
from torchft_plus.core.config.workers import WorkerLayout, WorkerPool, check_variables, check_workers
from torchft_plus.migrations.versions import current_run_file, is_stored_copy

if TYPE_CHECKING:
    BackendName = str
else:
    BackendName = Literal[AUTO, *BACKENDS]

DEFAULT_READER_STATE_EVERY = 100
MAX_REPLICAS = 10_000
MAX_RANKS_PER_REPLICA = 100_000
TITAN = "torchft_plus.titan"
NO_FILE = Path(os.devnull)
"""The run file of a run that its overrides describe completely. It is empty, and every host has it."""
OWN_TABLES = ("fault_tolerance", "launch", "lighthouse", "security", "chaos")

AUTOSAVE_UNDER_TITAN = (
    "fault_tolerance.autosave is not for TorchTitan, which resumes from its own checkpoints: remove it and its variable,"
    " and set checkpointer.interval for a recipe, or checkpoint.enable = true in TOML tables."
)


@dataclass(frozen=True, kw_only=True)
class FaultTolerance(Options):
    """The ``[fault_tolerance]`` table. It uses torchtitan's key names where they exist."""

    enable: bool = False
    process_group: BackendName = AUTO
    """The backend between groups. By default it follows the device of the model's parameters."""
    replica_id: int | str = number(0, 0)
    """Index of this group as in torchtitan, or its name. The variable ``REPLICA_ID`` overrides it."""
    group_size: int = number(0, 0)
    """Number of replica groups that share the data; 0: the most that the launcher may run, or 1 without a launcher."""
    min_replica_size: int = number(1, 1)
    windows: WindowOptions = field(default_factory=WindowOptions)
    """Semi-synchronous training. Its keys are written directly in ``[fault_tolerance]``."""
    batching: BatchOptions = field(default_factory=BatchOptions)
    """The global batch. Its keys are written directly in ``[fault_tolerance]``."""
    lighthouse: str = ""
    """Address ("host:port") of a Lighthouse that is already running. ``TORCHFT_LIGHTHOUSE`` overrides it."""
    weighting: Literal["equal", "tokens"] | None = None
    """How groups that compute their own batches are weighted. None: as the stock job weights its ranks, which is by tokens."""
    reader_state_every: int = number(DEFAULT_READER_STATE_EVERY, 1)
    """A data reader shares its state with the other groups every N batches, so a restart rereads at most N."""
    checkpoint_on_sigterm: bool = False
    """Under TorchTitan, a group that receives SIGTERM saves even if others stay, and does not finish its window first."""

    @property
    def timeouts(self) -> Timeouts:
        """All deadlines, derived from ``timeout_ms`` and ``outage_limit_ms``."""
        return Timeouts(timeout_ms=self.timeout_ms, outage_limit_ms=self.outage_limit_ms)

    @property
    def batch_mode(self) -> BatchMode:
        """``batch`` or its default. A loop that does not allow the default waits instead. Windows leave out absent groups."""
        return self.batching.batch or ("elastic" if self.windows.semi_sync_method else "constant")

    @property
    def replica_name(self) -> str:
        """The stable name of this group: ``replica_<index>``, or the name that was given."""
        return f"replica_{self.replica_id}" if isinstance(self.replica_id, int) else self.replica_id

    @property
    def steps_per_commit(self) -> int:
        """Training steps per committed step: the inner steps between two syncs, or 1."""
        return self.windows.steps_per_commit


@dataclass(frozen=True, kw_only=True)
class Launch:
    """``[launch]``: what the launcher starts and how it restarts it.

    The launcher does not use ``torchrun``, which would slow restarts and the detection of a crash.
    """

    replicas: int = number(1, 1, most=MAX_REPLICAS)
    max_replicas: int = number(0, 0, most=MAX_REPLICAS)
    """The most groups that ``torchft-plus scale`` may ask for. The data is split for this number. 0 means ``replicas``."""
    ranks_per_replica: int = number(1, 1, most=MAX_RANKS_PER_REPLICA)
    module: str = TITAN
    """Run as ``python -m MODULE --job.config_file FILE [overrides]``."""
    command: tuple[str, ...] = ()
    """Instead of ``module``: program and arguments; "python" is the launcher's own interpreter."""
    expand_command: bool = True
    """Whether ``~`` and ``$VAR`` are expanded in the paths of ``command``."""
    patch_trainers: bool = False
    """Make every ``transformers.Trainer`` and Lightning ``Trainer`` that the ranks create fault tolerant."""
    copy_code: bool = False
    """Run the groups from a copy of the code in the run folder, which ``torchft-plus update`` needs."""
    env: dict[str, str] = field(default_factory=dict[str, str])
    folder: str = ""
    """The folder for logs, events and the summary. Defaults to a new folder under ``outputs/``."""
    log_limit_mb: float = number(2048.0, 1)
    """Size limit of all logs and event logs together. The oldest lines are dropped.

    Each log rotates to ``NAME.1`` at its share, which is at least 64 KiB.
    """
    restarts: RestartOptions = field(default_factory=RestartOptions)
    """The restart policy. Its keys are written directly in ``[launch]``."""
    cluster: ClusterOptions = field(default_factory=ClusterOptions)
    """The hosts. Their keys are written directly in ``[launch]``."""
    workers: tuple[WorkerPool, ...] = ()
    """The ``[[launch.workers]]`` entries."""
    http_bind: Literal["off"] | str = ""
    """The address at which the launcher serves its own dashboard and metrics. Off by default."""
    deadline_s: float = number(0.0, 0)
    """Time limit of the whole run, in seconds. 0 means no limit.

    Even busy groups are killed ``stop_grace_s`` later, plus ``busy_timeout_ms`` with ``checkpoint_on_sigterm``.
    """
    alert_command: tuple[str, ...] = ()
    """A command that gets JSON on its standard input when the run has ended or needs a person."""
    stop_grace_s: float = number(15.0, 0, above=True)
    """Seconds between SIGTERM and SIGKILL when the run is stopped."""
    gpus_per_rank: int = number(0, 0)
    """Make only this many GPUs per rank visible to each group. 0 leaves the environment unchanged."""
    shared_gpus: int = number(0, 0)
    """For trials on one machine: all ranks take turns on this many GPUs. 0 gives each rank its own."""
    zygote: bool = True
    """Fork ranks from a process that has done their imports, if they run in the launcher's own interpreter."""
    preload: tuple[str, ...] | None = None
    """The modules that the zygote imports. Defaults to torch, this package and, for a torchtitan run, torchtitan."""
    rehearse: bool = False
    """Take the job through a kill, a return, a stop and a resume, then end it and print a report."""
    stock_command: tuple[str, ...] = ()
    """The command from before the port, with which ``verify`` and a rehearsal compare the job."""
    compare_with_stock: bool = True
    """If false, ``verify`` and a rehearsal test only failures, and may pass without the stock job."""

    @property
    def front_end(self) -> FrontEndTraits:
        """``TORCHTITAN`` if the ranks run the plugin, and ``SCRIPT`` for any other module or command."""
        return TORCHTITAN if self.module == TITAN and not self.command else SCRIPT

    @property
    def is_local(self) -> bool:
        """True if all groups run on the launcher's machine, as its children."""
        return not self.cluster.traits.factory

    @property
    def most_replicas(self) -> int:
        """The most groups that the run can have."""
        return self.max_replicas or self.replicas

    @property
    def is_scalable(self) -> bool:
        """True if the run file announces that the number of groups may change permanently."""
        return bool(self.max_replicas) or self.restarts.on_slow == "evict"

    @property
    def host_count(self) -> int:
        """Number of hosts at the start, including spares. One machine is cut into GPU slices for ``most_replicas``."""
        groups = self.most_replicas if self.is_local else self.replicas
        return groups * self.cluster.hosts_per_replica + self.restarts.spare_hosts

    @property
    def most_hosts(self) -> int:
        """Number of hosts with ``most_replicas`` groups, including spares."""
        return self.most_replicas * self.cluster.hosts_per_replica + self.restarts.spare_hosts

    @property
    def ranks_per_host(self) -> int:
        """The number of a group's ranks on each host (torchrun's local world size)."""
        return self.ranks_per_replica // self.cluster.hosts_per_replica


@dataclass(frozen=True, kw_only=True)
class LighthouseTable:
    """``[lighthouse]``: the Lighthouse that the launcher starts."""

    bind: str = ""
    """The address to listen on. Defaults to any port, on loopback for a local run and otherwise on all interfaces."""
    http_bind: Literal["off"] | str = ""
    """The address of its dashboard and metrics, or "off". Defaults to the port after that of ``bind``."""
    min_replicas: int = number(0, 0)
    """No quorum has fewer groups than this. With 0, ``fault_tolerance.min_replica_size`` is used."""
    join_timeout_ms: int = number(60_000, 1)
    restart_timeout_ms: int = number(60_000, 1)
    """How long to wait for all groups to return after all were lost at once."""
    store: Literal["memory"] | str = ""
    """SQLite file, or "memory"; by default ``lighthouse.sqlite`` in the run folder."""


@dataclass(frozen=True, kw_only=True)
class SecurityTable:
    """The ``[security]`` table. It names files only, because a token in a run file would be too widely readable."""

    token_file: str = ""
    """The file with the token that all processes of the run share."""
    tls_cert: str = ""
    tls_key: str = ""
    tls_ca: str = ""
    """Certificate, key and authority (PEM): mutual TLS."""
    tls_name: str = ""
    """The DNS name that every certificate carries; by default "torchft-plus"."""

    def resolve(self, environment: Mapping[str, str]) -> Security:
        """Read the files and return the credentials. Environment variables override the table. Raises ConfigError."""
        try:
            return with_token(self.given(environment))
        except SecurityError as error:
            raise ConfigError(f"{error}.") from error

    def given(self, environment: Mapping[str, str]) -> Security:
        """Like ``resolve``, but the token is empty instead of the user's if none is given."""
        table: dict[str, str] = {f.name: getattr(self, f.name) for f in fields(self)}
        for key in ("token_file", "tls_cert", "tls_key", "tls_ca"):
            # A rank gets its token and certificates from the environment, and may be unable to expand these paths.
            is_overridden = environment.get(VARIABLES[key]) or (
                key == "token_file" and environment.get(TOKEN_VARIABLE)
            )
            table[key] = Expander(environment, bool(is_overridden)).path(table[key], f"security.{key}")
        try:
            return given_security(environment, table)
        except SecurityError as error:
            raise ConfigError(f"{error}.") from error


TABLES: dict[str, Any] = {
    "fault_tolerance": FaultTolerance,
    "launch": Launch,
    "lighthouse": LighthouseTable,
    "security": SecurityTable,
}
"""The torchft_plus tables that the command line can override."""


def _misspelt(name: str) -> str:
    """Return the table of ours that ``name`` is a typo of, or an empty string."""
    near = difflib.get_close_matches(name, OWN_TABLES, n=1, cutoff=0.8)
    return near[0] if near and name not in OWN_TABLES else ""


def apply_overrides(document: Mapping[str, Any], overrides: Sequence[Override]) -> dict[str, Any]:
    """Return a copy of ``document`` with the overrides of the keys that we read applied. The trainer applies the rest.

    Raises:
        ConfigError: a flag is misspelt or names a key within ``[[chaos]]``, or a value is missing.
    """
    result = {
        name: dict(cast(Mapping[str, Any], t)) if isinstance(t, Mapping) else t
        for name, t in document.items()
    }
    for section, key, text in overrides:
        if not section:
            _set_top_level(result, key, text)
            continue
        if section == "chaos":
            raise ConfigError(
                "--chaos.* names no entry of [[chaos]]: edit the file, or replace all entries with --chaos '[{...}]'."
            )
        if section not in TABLES and isinstance(result.get(section), bool):
            del result[section]  # A key within an optional component creates it.
        if near := _misspelt(section):
            raise ConfigError(f"--{section}.{key} names no known table; did you mean --{near}.{key}?")
        if not isinstance(result.get(section, {}), dict):
            raise ConfigError(
                f"--{section}.{key} cannot be set, because {section} is not a table: write [{section}]."
            )
        if section in TABLES:
            kinds = {name: f.type for name, f in keys_of(TABLES[section]).items()}
            head, _, tail = key.partition(".")
            table = cast(dict[str, Any], result.setdefault(section, {}))
            if tail and kinds.get(head) == dict[str, str]:
                if isinstance(table.setdefault(head, {}), dict):  # Anything else is refused with the table.
                    table[head] = {**table[head], tail: text or ""}
            else:
                table[key] = override_value(text, kinds.get(key, str), f"{section}.{key}")
        elif (section, key) == ("training", "steps"):
            cast(dict[str, Any], result.setdefault(section, {}))[key] = override_value(
                text, int, "training.steps"
            )
    for key in (key for section, key, _ in overrides if not section):
        check_top_level(key, result, TABLES)
    return result


def _set_top_level(document: dict[str, Any], key: str, text: str | None) -> None:
    if key in ("run", "chaos"):
        document[key] = override_value(text, str if key == "run" else list, key)
    elif key == "checkpointer" and override_value(text, bool, key) is False:
        document[key] = False
        document.pop("checkpoint", None)  # Its name before torchtitan 0.4.
    elif key == "checkpointer" and document.get(key) is False:
        del document[key]


@dataclass(frozen=True, kw_only=True)
class RunFile:
    """A checked run file."""

    path: Path
    fault_tolerance: FaultTolerance
    launch: Launch
    lighthouse: LighthouseTable
    security: SecurityTable = field(default_factory=SecurityTable)
    chaos: tuple[Chaos, ...] = ()
    has_launch: bool = False
    """The file has a [launch] table: the launcher can run it."""
    training: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """All other tables, unchanged. They belong to the trainer."""
    trainer_arguments: tuple[str, ...] = ()
    """The overrides as arguments for the trainer, which reads the same file. Any user may see them."""
    secret_arguments: tuple[str, ...] = field(default=(), repr=False)
    """The other overrides, which hold the values of variables. They belong on no command line, and in no output."""
    warnings: tuple[str, ...] = ()
    """Warnings about keys that have no effect. ``check`` and the trainer print them."""
    text: str | None = field(default=None, compare=False, repr=False)
    """The file's text as it was read, which the processes of a launch get in place of the file. None without a file."""
    host_mesh: object = field(default=None, compare=False)
    """The Monarch ``HostMesh``, or the function for jobs, that ``run_job`` got. It replaces ``launch.monarch_hosts``."""

    @property
    def arguments(self) -> tuple[str, ...]:
        """All overrides, with which ``load`` gives this run again."""
        return (*self.trainer_arguments, *self.secret_arguments)

    @property
    def settings_variables(self) -> dict[str, str]:
        """The variables that hand ``[fault_tolerance]`` to the ranks and workers."""
        return exported(self.fault_tolerance, parse_overrides(self.trainer_arguments))

    @property
    def sets_variables(self) -> bool:
        """True if the file or an override may hold a secret, as the value of a variable."""
        return bool(self.secret_arguments) or any(table.env for table in (self.launch, *self.launch.workers))

    @property
    def name(self) -> str:
        """The default name of the run's folder and job: that of its file, or else of its script or program."""
        command = self.launch.command
        if self.path != NO_FILE or not command:
            return self.path.stem
        return Path(next((word for word in command[:2] if word.endswith(".py")), command[0])).stem

    @property
    def steps(self) -> int | None:
        """``training.steps``, if the trainer's part has it."""
        table: Any = self.training.get("training")
        steps = respell(cast(Any, table).get("steps"), int) if isinstance(table, Mapping) else None
        return steps if type(steps) is int else None

    @property
    def commits(self) -> int | None:
        """Number of committed steps at which the run ends: ``training.steps``, or the number of syncs in those steps."""
        if self.steps is None or self.fault_tolerance.batching.budget == "tokens":
            return None
        return self.steps // self.fault_tolerance.steps_per_commit

    @property
    def uses_gpus(self) -> bool:
        """True if the file asks for GPUs. The ranks may use them regardless."""
        return bool(self.launch.gpus_per_rank) or needs_gpu(self.fault_tolerance.process_group)

    @property
    def gpus_per_host(self) -> int:
        """Number of GPUs to request per host. A GPU backend needs at least one per rank."""
        return self.launch.ranks_per_host * max(self.launch.gpus_per_rank, self.uses_gpus)

    @property
    def worker_layout(self) -> WorkerLayout:
        """Where the workers run, and which GPUs they get."""
        launch = self.launch
        if launch.is_local:
            return WorkerLayout(launch.workers, 0, self.gpus_per_host * launch.host_count)
        return WorkerLayout(
            launch.workers, launch.replicas * launch.cluster.hosts_per_replica, self.gpus_per_host
        )

    @property
    def standby_memory(self) -> str:
        """``launch.standby_memory``. By default a standby takes none of the GPU that its predecessor trains on."""
        return self.launch.restarts.standby_memory or ("none" if self.uses_gpus else "full")

    @property
    def replica_ids(self) -> tuple[str, ...]:
        """Names of the groups that the run starts with."""
        return self.all_replica_ids[: self.launch.replicas]

    @property
    def all_replica_ids(self) -> tuple[str, ...]:
        """Names of all groups that the run can be scaled to."""
        return tuple(f"replica_{index}" for index in range(self.launch.most_replicas))

    @classmethod
    def load(
        cls, path: Path, arguments: Sequence[str] = (), environment: Mapping[str, str] | None = None
    ) -> "RunFile":
        """Read and check a run file. Variables in ``environment`` override the file, and ``arguments`` override both.

        The variables that apply are added to the run's ``arguments``. Pass ``environment`` only in the command that the
        user has started. Processes that load the run later get the same values from those arguments.

        Raises:
            ConfigError: the file cannot be read or is no TOML, or a key, type, range or combination is wrong.
        """
        return cls.read(path, parse_overrides(arguments), environment=environment)

    @classmethod
    def read(
        cls,
        path: Path,
        overrides: Sequence[Override],
        *,
        environment: Mapping[str, str] | None = None,
        may_be_empty: bool = False,
        text: str | None = None,
        launches: bool = True,
    ) -> "RunFile":
        """Like ``load``, with overrides that are already parsed. ``text`` replaces the file's.

        Without ``launches``, the reader starts no groups, and so is not refused for what only a launcher could not do.
        """
        text = _text_of(path) if text is None else text
        document = apply_overrides(read_document(path, text), overrides)
        if is_stored_copy(path):
            document = current_run_file(document)
        if not document and not may_be_empty:
            raise ConfigError(
                f"{path} is empty: a run file needs at least [fault_tolerance] with enable = true."
            )
        applied = apply_variables(document, overrides, environment or {}, TABLES, launches=launches)
        try:
            run = cls.from_document(
                path, applied.document, [*applied.overrides, *overrides], launches=launches
            )
        except ConfigError as error:
            raise ConfigError(applied.with_sources(str(error))) from error
        return replace(run, text=None if path == NO_FILE else text, warnings=(*applied.notes, *run.warnings))

    @classmethod
    def from_document(
        cls,
        path: Path,
        document: Mapping[str, Any],
        overrides: Sequence[Override] = (),
        *,
        launches: bool = True,
    ) -> "RunFile":
        """Check a parsed document to which ``overrides`` have been applied. Raises ConfigError."""
        for name, table in document.items():
            if near := _misspelt(name):
                raise ConfigError(f"[{name}] is not a known table; did you mean [{near}]?")
            # With a config function, fields of torchtitan 0.3's config such as dump_folder are top-level keys.
            may_be_value = "run" in document or (name == "checkpointer" and table is False)
            if name not in OWN_TABLES and not isinstance(table, Mapping | list) and not may_be_value:
                raise ConfigError(f"{name} is outside every table: put it under the [section] it belongs to.")
        entries: Any = document.get("chaos", [])
        if not isinstance(entries, list):
            raise ConfigError("chaos is a single table, expected a list of tables: write [[chaos]].")
        document = _with_numbers_as_text(document)
        secret = [one for one in overrides if is_secret(flag_of(one[0], one[1]), one[2])]
        run = cls(
            path=path,
            fault_tolerance=load_table(
                FaultTolerance, document.get("fault_tolerance", {}), "fault_tolerance"
            ),
            launch=load_table(Launch, document.get("launch", {}), "launch"),
            lighthouse=load_table(LighthouseTable, document.get("lighthouse", {}), "lighthouse"),
            security=load_table(SecurityTable, document.get("security", {}), "security"),
            has_launch="launch" in document,
            chaos=tuple(
                load_table(Chaos, entry, f"chaos[{index}]")
                for index, entry in enumerate(cast(list[Mapping[str, Any]], entries))
            ),
            training={name: table for name, table in document.items() if name not in OWN_TABLES},
            trainer_arguments=tuple(as_arguments([one for one in overrides if one not in secret])),
            secret_arguments=tuple(f"{flag_of(section, key)}={text or ''}" for section, key, text in secret),
        )
        _check_fault_tolerance(run.fault_tolerance)
        if run.has_launch:
            run = _with_group_size(run)
            if launches:
                run = _check_launch(run, "lighthouse" in document)
        elif run.chaos:
            raise ConfigError("[[chaos]] needs a [launch] table, because the launcher injects the faults.")
        unused = unused_keys(document, path.name, run.launch.is_local)
        return replace(run, warnings=tuple(unused))


def _text_of(path: Path) -> str:
    try:
        return toml_file.read_text(path)
    except toml_file.TomlError as error:
        raise ConfigError(f"{path} {error}.") from error


def read_document(path: Path, text: str | None = None) -> dict[str, Any]:
    """Parse a run file, or ``text`` in its place. Raises ConfigError."""
    text = _text_of(path) if text is None else text
    try:
        document = toml_file.parse(text)
    except toml_file.TomlError as error:
        raise ConfigError(f"{path} {error}.") from error
    # In a variable or an argument, 3.10 must not become "3.1".
    if isinstance(launch := document.get("launch"), dict):
        as_written = toml_file.parse(text, parse_float=lambda number: number.replace("_", ""))["launch"]
        launch |= {key: as_written[key] for key in ("env", *_COMMANDS) if key in as_written}
        if isinstance(pools := launch.get("workers"), list):
            for pool, written in zip(cast(list[Any], pools), as_written["workers"], strict=True):
                if isinstance(pool, dict):
                    pool |= {key: written[key] for key in ("env", "command") if key in written}
    return document


_COMMANDS = ("command", "stock_command", "ssh_command", "host_check", "notice_command", "alert_command")
_NUMBERS_AS_TEXT = {
    "launch": (*_COMMANDS, "slurm_job", "workers"),
    "fault_tolerance": ("job_id", "skip_data"),
}


def _with_numbers_as_text(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy in which integers that stand for a name or an argument are strings."""

    def text(value: Any) -> Any:
        if isinstance(value, list):
            return [text(item) for item in cast(list[Any], value)]
        if isinstance(value, dict):  # An entry of launch.workers.
            return {
                key: text(child) if key == "command" else child
                for key, child in cast(dict[str, Any], value).items()
            }
        return str(value) if type(value) is int else value

    result = dict(document)
    for name, keys in _NUMBERS_AS_TEXT.items():
        if isinstance(document.get(name), Mapping):
            result[name] = {
                key: text(value) if key in keys else value for key, value in document[name].items()
            }
    return result


def _check_fault_tolerance(table: FaultTolerance) -> None:
    try:
        _ = table.timeouts
    except ValueError as error:
        raise ConfigError(f"fault_tolerance.{error}.") from error
    if table.windows.semi_sync_method and table.weighting == "tokens":
        raise ConfigError(
            'fault_tolerance.weighting = "tokens" applies only when gradients are averaged in every step, which'
            " semi_sync_method turns off: remove one of the two."
        )
    if table.windows.semi_sync_method and table.names_autosave:
        raise ConfigError(
            "fault_tolerance.autosave does not support semi_sync_method: remove it, and save checkpoints."
        )
    check_windows(table.windows)
    check_batch(table.batching, table.windows.semi_sync_method is not None, table.group_size)
    if table.exact_sums and (
        row := conflict_with_exact_sums(vars(table) | vars(table.batching) | vars(table.windows))
    ):
        raise ConfigError(
            f"fault_tolerance.{row.key} conflicts with fault_tolerance.exact_sums. {row.message}."
        )
    size = table.group_size
    if size and table.min_replica_size > size:
        raise ConfigError(
            f"fault_tolerance.min_replica_size ({table.min_replica_size}) is more than group_size ({size}),"
            " so no step could ever be taken: lower it."
        )
    if size and isinstance(table.replica_id, int) and table.replica_id >= size:
        raise ConfigError(
            f"fault_tolerance.replica_id is {table.replica_id}, but group_size = {size} allows"
            f" 0 to {size - 1} only."
        )
    if isinstance(table.replica_id, str) and not is_name(table.replica_id):
        raise ConfigError(f"fault_tolerance.replica_id is {table.replica_id!r}, expected {NAME_RULE}.")
    if not is_name(table.job_id) or table.job_id == "torchft":
        raise ConfigError(
            f'fault_tolerance.job_id is {table.job_id!r}, expected {NAME_RULE}, other than "torchft".'
        )
    if table.lighthouse:
        check_lighthouse("fault_tolerance.lighthouse", table.lighthouse)


def check_lighthouse(name: str, address: str) -> None:
    """Raise ConfigError unless the setting ``name`` is one address, a comma-separated list, or "file:PATH"."""
    if not address.startswith(IN_FILE):
        for candidate in address.split(","):
            check_address(name, candidate)


def check_address(name: str, address: str, least_port: int = 1) -> None:
    """Raise ConfigError unless the setting ``name`` is host:port."""
    if not is_address(address, least_port):
        raise ConfigError(
            f"{name} is {address!r}, expected host:port with a port from {least_port} to 65535."
        )


def _with_group_size(run: RunFile) -> RunFile:
    """Take the number of groups from [launch]. Groups that are started without the launcher read it there too."""
    table = run.fault_tolerance
    launch = run.launch
    if launch.most_replicas < launch.replicas:
        raise ConfigError(
            f"launch.max_replicas ({launch.max_replicas}) is less than launch.replicas ({launch.replicas}): raise it."
        )
    if table.group_size not in (0, launch.most_replicas):
        key = "max_replicas" if launch.max_replicas else "replicas"
        raise ConfigError(
            f"fault_tolerance.group_size is {table.group_size}, but launch.{key} is {launch.most_replicas}: "
            "leave group_size out, or make them equal."
        )
    complete = replace(table, group_size=launch.most_replicas)
    _check_fault_tolerance(complete)
    return replace(run, fault_tolerance=complete)


def _check_launch(run: RunFile, has_lighthouse_table: bool) -> RunFile:
    """Check that a launcher can start this run, and respell the values that only it reads."""
    if run.launch.http_bind == "off":
        run = replace(run, launch=replace(run.launch, http_bind=""))
    table = run.fault_tolerance
    launch = run.launch
    if launch.alert_command and (not launch.alert_command[0] or "\0" in "".join(launch.alert_command)):
        raise ConfigError('launch.alert_command is not a command: write it as ["program", "argument", ...].')
    binds = {"lighthouse.bind": run.lighthouse.bind, "launch.http_bind": launch.http_bind}
    for name, bind in (
        binds | {"lighthouse.http_bind": run.lighthouse.http_bind.removesuffix("off")}
    ).items():
        if bind:
            check_address(name, bind, least_port=0)
    # Unless a key names the mode, only a script's loop shows it. The launcher then warns.
    has_known_mode = table.batching.needs_constant or launch.front_end is TORCHTITAN
    if launch.restarts.on_slow != "report" and has_known_mode and table.batch_mode == "constant":
        raise ConfigError(
            "launch.on_slow applies to an elastic batch. With a constant batch, which is the default, a slow group gets"
            ' fewer micro-batches instead: remove it, or set fault_tolerance.batch = "elastic".'
        )
    if table.min_replica_size > launch.replicas:
        raise ConfigError(
            f"fault_tolerance.min_replica_size ({table.min_replica_size}) is more than launch.replicas"
            f" ({launch.replicas}), so no step could ever be taken: lower it."
        )
    if not table.enable and not launch.command:
        raise ConfigError(
            "fault_tolerance.enable is false, but [launch] starts replica groups: set it to true."
        )
    if table.names_autosave and launch.front_end is TORCHTITAN:
        raise ConfigError(AUTOSAVE_UNDER_TITAN)
    if launch.patch_trainers and launch.front_end is TORCHTITAN:
        raise ConfigError("launch.patch_trainers is for launch.command, and not for TorchTitan: remove it.")
    if table.lighthouse and has_lighthouse_table and not launch.cluster.traits.deploys_lighthouse:
        raise ConfigError(
            "fault_tolerance.lighthouse names a Lighthouse that is already running, but [lighthouse] describes one"
            " to start: remove one of the two."
        )
    if launch.most_hosts > MAX_HOSTS:
        raise ConfigError(
            f"launch.replicas x hosts_per_replica + spare_hosts is {launch.most_hosts}, but the limit is {MAX_HOSTS}."
        )
    check_variables(launch.env, "launch.env")
    check_workers(launch.workers)
    if launch.shared_gpus and (launch.gpus_per_rank != 1 or not launch.is_local):
        raise ConfigError(
            'launch.shared_gpus is for trials on one machine: it needs launch.backend = "local"'
            " and launch.gpus_per_rank = 1."
        )
    has_hosts = bool(launch.gpus_per_rank) or not launch.is_local
    check_restarts(launch.restarts, launch.most_replicas, launch.ranks_per_replica, has_hosts)
    hosts = launch.host_count + len(run.worker_layout.host_names)
    check_cluster(launch.cluster, launch.ranks_per_replica, hosts, launch.folder)
    if run.lighthouse.min_replicas > launch.replicas:
        raise ConfigError(
            f"lighthouse.min_replicas ({run.lighthouse.min_replicas}) is more than launch.replicas"
            f" ({launch.replicas}), so no quorum could ever form: lower it."
        )
    for index, entry in enumerate(run.chaos):
        check_chaos(entry, f"chaos[{index}]", run.steps)
    entries = tuple(map(respell_chaos, run.chaos))
    workers = {worker for pool in launch.workers for worker in pool.names}
    check_targets(entries, set(run.all_replica_ids), workers, launch.ranks_per_replica, not table.lighthouse)
    return replace(run, chaos=entries)
