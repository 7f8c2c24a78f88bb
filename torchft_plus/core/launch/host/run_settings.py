"""Makes an agent use the settings that the launcher has resolved, whatever variables its own host has.

A launcher that writes the agents' command lines passes them as overrides. Any other sends them when an agent connects.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.options import STOP_GRACE_VARIABLE
from torchft_plus.core.config.overrides import parse_overrides
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.config.variables import OF_TRAINING
from torchft_plus.core.launch.run_paths import for_agent

_AUTOSAVE = OF_TRAINING["autosave"]
_INTERFACES = OF_TRAINING["state_interfaces"]
"""Hosts may name their interfaces differently, so a host's own value counts."""
_OF_RUN = {name: key for key, name in OF_TRAINING.items() if name != _INTERFACES}


def to_send(run: RunFile) -> dict[str, str]:
    """Return the launcher's settings by the names of their variables, if its agents need them."""
    traits = run.launch.cluster.traits
    if not (traits.user_starts_agents or traits.restarts_agents):
        return {}
    return _public(run) | {STOP_GRACE_VARIABLE: str(max(1, round(1000 * run.launch.stop_grace_s)))}


def without_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a host's ``environment`` without the variables that must be equal in the whole run."""
    return {name: value for name, value in environment.items() if name not in _OF_RUN}


def resolved(run: RunFile, sent: Mapping[str, str], environment: Mapping[str, str]) -> RunFile:
    """Return an agent's ``run`` with the launcher's settings.

    Args:
        run: as the agent has read it, without any variable.
        sent: the result of ``to_send``.
        environment: the host's variables.

    Raises:
        ConfigError: the agent's overrides contradict the launcher's settings.
    """
    variables = dict(sent)
    if environment.get(_INTERFACES):
        variables[_INTERFACES] = environment[_INTERFACES]
    if not variables:
        return run
    autosave = variables.pop(_AUTOSAVE, run.fault_tolerance.autosave)
    for own in (environment.get(_AUTOSAVE, ""), run.fault_tolerance.autosave):
        if without_password(own) == autosave:  # The password was not sent.
            autosave = own
    read = RunFile.read(run.path, parse_overrides(run.arguments), environment=variables, text=run.text)
    run = with_settings_of(for_agent(read, environment, autosave), run)
    ours = _public(run)
    if sent and (keys := [key for name, key in _OF_RUN.items() if ours.get(name) != sent.get(name)]):
        raise ConfigError(
            f"its fault_tolerance.{keys[0]} differs from the launcher's: give both the same overrides"
        )
    return run


def with_settings_of(source: RunFile, run: RunFile) -> RunFile:
    """Return ``run`` with the values of ``source`` for all keys that a rank gets as variables."""
    return replace(
        run,
        fault_tolerance=source.fault_tolerance,
        trainer_arguments=source.trainer_arguments,
        launch=replace(run.launch, stop_grace_s=source.launch.stop_grace_s),
    )


def _public(run: RunFile) -> dict[str, str]:
    """Without TLS, the stream to an agent is not encrypted."""
    return {name: without_password(text) for name, text in run.settings_variables.items()}
