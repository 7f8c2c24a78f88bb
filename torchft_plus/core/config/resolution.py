"""The order of precedence of every setting that has an environment variable. Pure.

Ranks, loaders, the launcher and the tools all call ``resolve``, so a variable means the same to each of them.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, get_origin

from torchft_plus.core.config.errors import ConfigError
from torchft_plus.core.config.overrides import override_value
from torchft_plus.core.config.tables import keys_of, load_table


@dataclass(frozen=True, slots=True)
class Resolved:
    """The keys of one table that some source sets."""

    values: dict[str, Any]
    variables: dict[str, str]
    """The name of the variable, for each key whose value comes from one."""


def variable_of(key: str) -> str:
    """Return the name of a setting's environment variable."""
    return f"TORCHFT_PLUS_{key.upper()}"


def variables_of(table: Any) -> dict[str, str]:
    """Return ``variable_of`` for each key of the dataclass ``table``."""
    return {field.name: variable_of(field.name) for field in fields(table)}


def resolve(
    table: Any,
    variables: Mapping[str, str],
    *,
    given: Mapping[str, Any],
    environment: Mapping[str, str],
    file: Mapping[str, Any] | None = None,
) -> Resolved:
    """Take each key from ``given``, else from its variable, else from ``file``. An empty variable counts as unset.

    Args:
        table: the dataclass that declares the keys.
        variables: the name of the variable, for each key that has one.
        given: the values of the command line, or the arguments of a call. No process has both, because the launcher
            hands its command line to a script as variables.
        environment: the variables that are set.
        file: the table in the run file.

    Raises:
        ConfigError: a variable that applies has the wrong type or range. The message names it.
    """
    taken = {key: name for key, name in variables.items() if key not in given and environment.get(name)}
    values = {key: _value_of(table, key, name, environment[name]) for key, name in taken.items()}
    return Resolved({**(file or {}), **values, **given}, taken)


def split_list(text: str) -> list[str]:
    """Return the items of a list in a variable, which commas or spaces separate."""
    return text.replace(",", " ").split()


def _value_of(table: Any, key: str, variable: str, text: str) -> Any:
    kind = keys_of(table)[key].type
    value = split_list(text) if get_origin(kind) is tuple else override_value(text, kind, variable)
    try:
        load_table(table, {key: value}, "")
    except ConfigError as error:
        raise ConfigError(f"{variable}: {str(error).removeprefix('.')}") from None
    return value
