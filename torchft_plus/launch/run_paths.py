"""Expands the paths of our own tables, in the process that uses them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from lighthouse.common.addresses import IN_FILE
from torchft_plus.config import RunFile
from torchft_plus.config.paths import Expander
from torchft_plus.config.unused_keys import SET_BY_LAUNCHER
from torchft_plus.launch.program import entry_point, takes_code


def for_host(run: RunFile, environment: Mapping[str, str]) -> RunFile:
    """Expand what a host needs to start its ranks: ``launch.env`` and ``launch.command``. Raises ConfigError."""
    # These variables differ between ranks, so this process's values would be wrong.
    environment = {name: value for name, value in environment.items() if name not in SET_BY_LAUNCHER}
    paths = Expander(environment)
    env = {
        name: (paths.search_path if name.endswith("PATH") else paths.if_path)(value, f"launch.env.{name}")
        for name, value in run.launch.env.items()
    }
    paths.environment = {**environment, **env}
    command = list(run.launch.command)
    if command:
        command[0] = paths.path(command[0], "launch.command")
        kind, script_place = entry_point(command)
        for place, word in enumerate(command[1:], 1):
            if (kind, place) == ("script", script_place):
                command[place] = paths.path(word, "launch.command")
            elif kind != "unknown" or not takes_code(command[place - 1]):
                # A -c after a script is an argument of that script.
                command[place] = paths.if_path(word, "launch.command")
    launch = replace(run.launch, env=env, command=tuple(command))
    return replace(run, launch=launch, warnings=(*run.warnings, *paths.warnings))


def for_launcher(run: RunFile, environment: Mapping[str, str]) -> RunFile:
    """Expand the launcher's own paths, and those of ``for_host``. Raises ConfigError."""
    run, paths = for_host(run, environment), Expander(environment)
    ssh = tuple(
        (paths.if_path if place else paths.path)(word, "launch.ssh_command")
        for place, word in enumerate(run.launch.cluster.ssh_command)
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
            cluster=replace(run.launch.cluster, ssh_command=ssh),
        ),
        lighthouse=replace(run.lighthouse, store=paths.path(run.lighthouse.store, "lighthouse.store")),
        warnings=(*run.warnings, *paths.warnings),
    )
