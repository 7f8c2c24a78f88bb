"""Applies the environment variables to a run file, and hands its settings on as variables. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

from torchft_plus.core.config.batch import LoaderOptions
from torchft_plus.core.config.options import STOP_GRACE_VARIABLE, Options
from torchft_plus.core.config.overrides import Override, as_toml
from torchft_plus.core.config.resolution import resolve, variable_of, variables_of
from torchft_plus.core.config.tables import keys_of, number
from torchft_plus.core.config.unused_keys import SET_BY_LAUNCHER
from torchft_plus.core.config.urls import without_password

OF_TRAINING = {
    **variables_of(Options),
    **variables_of(LoaderOptions),
    "process_group": variable_of("process_group"),
}
"""The keys of ``[fault_tolerance]`` that have a variable for every reader of a run file."""
OF_GROUP = {"replica_id": "REPLICA_ID", "lighthouse": "TORCHFT_LIGHTHOUSE"}
"""The keys that place one group in a run. A launcher chooses them for its ranks."""
OF_LIGHTHOUSE = {
    key: f"TORCHFT_LIGHTHOUSE_{key.upper()}"
    for key in ("min_replicas", "join_timeout_ms", "restart_timeout_ms", "bind", "http_bind", "store")
}
"""The keys of ``[lighthouse]``, with the variables of a Lighthouse's flags."""
_PLACES = ("lighthouse", "bind", "http_bind", "store")
"""A launcher reads their variables only if its file has the key. A variable that was exported for a shared Lighthouse
must not make a run give up its own Lighthouse, address or store."""


@dataclass(frozen=True, kw_only=True)
class _Grace:
    stop_grace_ms: int = number(0, 1)


@dataclass
class Applied:
    """A run file's document with the variables applied."""

    document: dict[str, Any]
    sources: dict[str, str] = field(default_factory=dict[str, str])
    """The variable that has set each dotted key."""
    overrides: list[Override] = field(default_factory=list[Override])
    """The same values for processes that lack this environment, such as the agents or a rendered job."""
    notes: list[str] = field(default_factory=list[str])
    """A log message for each value that a variable has changed."""

    def with_sources(self, message: str) -> str:
        """Add to an error's ``message`` which of the keys in it come from variables."""
        named = [
            f" {name} sets {key}." for key, name in self.sources.items() if key.partition(".")[2] in message
        ]
        return message + "".join(named)


def apply_variables(
    document: Mapping[str, Any],
    overrides: Sequence[Override],
    environment: Mapping[str, str],
    tables: Mapping[str, Any],
    *,
    launches: bool,
) -> Applied:
    """Set the keys of ``document`` that have a variable, unless one of ``overrides`` names them.

    Args:
        document: the run file, to which ``overrides`` have been applied.
        overrides: the command line.
        environment: this process's variables.
        tables: the dataclass of each of our tables.
        launches: the reader starts the groups or stands in for a launcher, so ``launch.env`` overrides ``environment``.

    Raises:
        ConfigError: a variable has the wrong type or range.
    """
    launches = launches and isinstance(document.get("launch"), Mapping)
    # A launcher has reported the variables that it passes on.
    is_launched = not launches and bool(environment.get("TORCHFT_PLUS_LAUNCHED"))
    written = _table(_table(document, "launch"), "env") if launches else {}
    launch_env = {name: str(value) for name, value in written.items() if name not in SET_BY_LAUNCHER}
    environment = {**environment, **launch_env}
    applied = Applied(dict(document))

    def take(section: str, key: str, variable: str, value: Any) -> None:
        table = _table(applied.document, section)
        applied.document[section] = table | {key: value}
        applied.sources[f"{section}.{key}"] = variable
        text = environment[variable]
        is_private = variable in launch_env or without_password(text) != text
        if not is_private:
            applied.overrides.append((section, key, as_toml(value) if type(value) is list else str(value)))
        elif variable not in launch_env:  # As a value of launch.env, it stays off all command lines.
            applied.overrides.append(("launch", f"env.{variable}", text))
        if table.get(key) != value and not is_launched:
            verb = "overrides" if key in table else "sets"
            applied.notes.append(f"{variable}{'' if is_private else f'={text}'} {verb} {section}.{key}")

    def apply(section: str, variables: Mapping[str, str]) -> None:
        if not isinstance(document.get(section, {}), Mapping):
            return  # It is refused with the table.
        file = _table(document, section)
        given = {key: file.get(key) for named, key, _ in overrides if named == section}
        read = {key: name for key, name in variables.items() if key not in _PLACES or file.get(key)}
        found = resolve(tables[section], read, given=given, environment=environment, file=file)
        for key, variable in found.variables.items():
            take(section, key, variable, found.values[key])

    apply("fault_tolerance", OF_TRAINING)
    if not launches:
        return applied
    apply("fault_tolerance", {"lighthouse": OF_GROUP["lighthouse"]})
    if "lighthouse" in document or not _table(document, "fault_tolerance").get("lighthouse"):
        apply("lighthouse", OF_LIGHTHOUSE)
    if "lighthouse" not in _table(document, "fault_tolerance") and environment.get(OF_GROUP["lighthouse"]):
        applied.notes.append(
            "TORCHFT_LIGHTHOUSE has no effect, because the launcher starts its own Lighthouse unless"
            " fault_tolerance.lighthouse is set"
        )
    if not any(one[:2] == ("launch", "stop_grace_s") for one in overrides):
        grace = resolve(_Grace, variables_of(_Grace), given={}, environment=environment)
        if grace.values:
            take("launch", "stop_grace_s", STOP_GRACE_VARIABLE, grace.values["stop_grace_ms"] / 1000)
    return applied


def exported(table: Any, overrides: Sequence[Override]) -> dict[str, str]:
    """Return the variables that hand ``table``, a run's ``[fault_tolerance]``, to its ranks and workers.

    A default is left out unless one of ``overrides`` names it, because it would override a file that the program reads.
    """
    named = {"job_id", *(key for section, key, _ in overrides if section == "fault_tolerance")}
    values = vars(table) | vars(table.batching)
    specs = keys_of(type(table))
    return {
        name: ",".join(values[key]) if isinstance(values[key], tuple) else str(values[key])
        for key, name in OF_TRAINING.items()
        if key in named or values[key] != specs[key].default
    }


def _table(document: Mapping[str, Any], name: str) -> dict[str, Any]:
    table = document.get(name)
    return dict(cast(Mapping[str, Any], table)) if isinstance(table, Mapping) else {}
