"""Expands the paths of our own tables, in the process that uses them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from lighthouse.common.addresses import IN_FILE
from torchft_plus.core.config import ConfigError, Launch, RunFile
from torchft_plus.core.config.autosave_location import escape_autosave, expand_autosave
from torchft_plus.core.config.paths import Expander
from torchft_plus.core.config.unused_keys import SET_BY_LAUNCHER
from torchft_plus.core.config.workers import WorkerPool
from torchft_plus.core.launch.updates.program import entry_point, takes_code


def for_host(run: RunFile, environment: Mapping[str, str]) -> RunFile:
    """Expand what a host needs to run its check, ranks and workers: their ``env`` and commands. Raises ConfigError."""
    # These variables differ between ranks, so this process's values would be wrong.
    environment = {name: value for name, value in environment.items() if name not in SET_BY_LAUNCHER}
    paths = Expander(environment)
    launch = _expand(run.launch, paths, "launch")
    workers = tuple(
        _expand(pool, replace(paths), f"launch.workers[{index}]") for index, pool in enumerate(launch.workers)
    )
    restarts = replace(
        launch.restarts,
        host_check=_expand_command(launch.restarts.host_check, paths, "launch.host_check"),
        notice_command=_expand_command(launch.restarts.notice_command, paths, "launch.notice_command"),
    )
    launch = replace(launch, workers=workers, restarts=restarts)
    return replace(run, launch=launch, warnings=(*run.warnings, *paths.warnings))


def _expand[Table: (Launch, WorkerPool)](table: Table, paths: Expander, where: str) -> Table:
    """Expand a table's ``env`` and ``command``, and add that ``env`` to the variables of ``paths``."""
    env = {name: _expand_variable(value, paths, f"{where}.env.{name}") for name, value in table.env.items()}
    paths.environment = {**paths.environment, **env}
    if isinstance(table, Launch) and not table.expand_command:
        return replace(table, env=env)
    return replace(table, env=env, command=_expand_command(table.command, paths, f"{where}.command"))


def _expand_variable(value: str, paths: Expander, key: str) -> str:
    """The usual warnings quote the value, which may be a secret."""
    own = replace(paths, warnings=[])
    expanded = (own.search_path if key.endswith("PATH") else own.if_path)(value, key)
    if own.warnings:
        paths.warnings.append(
            f"{key} has a path that is passed on as written, because it exists as written, or its variable is not set"
        )
    return expanded


def _expand_command(words: Sequence[str], paths: Expander, key: str) -> tuple[str, ...]:
    command = list(words)
    if command:
        command[0] = paths.path(command[0], key)
        kind, script_place = entry_point(command)
        for place, word in enumerate(command[1:], 1):
            if (kind, place) == ("script", script_place):
                command[place] = paths.path(word, key)
            elif kind != "unknown" or not takes_code(command[place - 1]):
                # A -c after a script is an argument of that script.
                command[place] = paths.if_path(word, key)
    return tuple(command)


def alert_command_of(run: RunFile, environment: Mapping[str, str]) -> tuple[str, ...]:
    """Return ``launch.alert_command``. A path that cannot be expanded stays as written, because it must not end a run."""
    paths = Expander({**environment, **run.launch.env}, elsewhere=True)
    try:
        return _expand_command(run.launch.alert_command, paths, "launch.alert_command")
    except ConfigError:
        return run.launch.alert_command


def for_agent(run: RunFile, environment: Mapping[str, str], autosave: str = "") -> RunFile:
    """Expand the autosave's location, and the paths of ``for_host``. Raises ConfigError.

    ``autosave`` is the launcher's result, which replaces the key: an agent may lack the launcher's variables.
    """
    run = for_host(run, environment)
    variables = {**environment, **run.launch.env}
    paths = Expander({name: value for name, value in variables.items() if name not in SET_BY_LAUNCHER})
    location = expand_autosave(autosave or run.fault_tolerance.autosave, paths, "fault_tolerance.autosave")
    table = replace(run.fault_tolerance, autosave=escape_autosave(location))  # The ranks expand it too.
    return replace(run, fault_tolerance=table, warnings=(*run.warnings, *paths.warnings))


def for_launcher(run: RunFile, environment: Mapping[str, str]) -> RunFile:
    """Expand the launcher's own paths, and those of ``for_agent``. Raises ConfigError."""
    run = for_agent(run, environment)
    paths = Expander(environment)
    ssh = tuple(
        (paths.if_path if place else paths.path)(word, "launch.ssh_command")
        for place, word in enumerate(run.launch.cluster.ssh_command)
    )
    cluster = replace(
        run.launch.cluster,
        ssh_command=ssh,
        host_python=paths.path(run.launch.cluster.host_python, "launch.host_python"),
        srun_options=tuple(
            paths.if_path(word, "launch.srun_options") for word in run.launch.cluster.srun_options
        ),
    )
    address = run.fault_tolerance.lighthouse
    if address.startswith(IN_FILE):
        address = IN_FILE + paths.path(address.removeprefix(IN_FILE), "fault_tolerance.lighthouse")
    return replace(
        run,
        fault_tolerance=replace(run.fault_tolerance, lighthouse=address),
        launch=replace(
            run.launch,
            folder=paths.path(run.launch.folder, "launch.folder"),
            cluster=cluster,
        ),
        lighthouse=replace(run.lighthouse, store=paths.path(run.lighthouse.store, "lighthouse.store")),
        warnings=(*run.warnings, *paths.warnings),
    )
