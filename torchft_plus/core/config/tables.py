"""Loads TOML tables into dataclasses. pydantic validates them, and its first error is reworded in TOML's terms.

The tables are plain dataclasses, and pydantic is imported only when one is loaded. That import takes a tenth of a
second, which ``--help`` and the commands that read no run file would otherwise pay.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from dataclasses import Field, field, fields, is_dataclass
from functools import cache, partial
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypedDict, Union, cast, get_args, get_origin

from torchft_plus.core.config.errors import ConfigError
from torchft_plus.core.config.secret_arguments import mentions_env
from torchft_plus.core.config.spellings import alternatives, respell

if TYPE_CHECKING:
    from pydantic import TypeAdapter
    from pydantic_core import ErrorDetails

_MOST_SECONDS = 1e300
"""More would overflow as milliseconds."""
_BROKEN_BOUNDS = {
    "greater_than": "it must be more than {gt}",
    "greater_than_equal": "it must be at least {ge}",
    "less_than_equal": "the limit is {le}",
    "finite_number": "it must be a finite number",
}
"""What a number lacks, by the type of pydantic's error."""
_TYPE_NAMES: dict[Any, str] = {int: "a whole number", float: "a number", str: "a string"}


def number(default: Any, least: float, above: bool = False, most: float | None = None) -> Any:
    """Return a dataclass field with bounds, which ``load_table`` enforces. With ``above``, ``least`` itself is excluded."""
    bounds = {"gt" if above else "ge": least}
    return field(default=default, metadata=bounds if most is None else bounds | {"le": most})


def keys_of(cls: Any) -> dict[str, Field[Any]]:
    """Return a table's fields by key. A nested dataclass contributes its fields instead of itself."""
    specs = [spec for f in fields(cls) for spec in (fields(f.type) if is_dataclass(f.type) else [f])]
    return {spec.name: spec for spec in specs}


def load_table[T](cls: type[T], table: Mapping[str, Any], where: str) -> T:
    """Create the dataclass ``cls`` from a TOML table.

    Args:
        cls: a dataclass whose fields are plain values, Literals, tuples or dicts of strings, tuples of
            dataclasses, or unions. Its annotations must be types, and not strings.
        table: the table as tomllib gives it.
        where: name of the table, for error messages.

    Raises:
        ConfigError: unknown key (the nearest known one is named), wrong type, or a number out of range.
    """
    from pydantic import ValidationError

    try:
        return _validator(cls).validate_python(table)
    except ValidationError as errors:
        error = errors.errors()[0]
        if isinstance(of_class := error.get("ctx", {}).get("error"), ConfigError):
            raise ConfigError(f"{where}.{of_class}") from None
        raise ConfigError(_explain(error, error["loc"], cls, table, where)) from None


@cache
def _validator(cls: Any) -> TypeAdapter[Any]:
    from pydantic import TypeAdapter

    return TypeAdapter(_table_type(cls))


def _table_type(cls: Any) -> Any:
    """Return the type of the flat table from which pydantic creates ``cls``."""
    from pydantic import AfterValidator, ConfigDict, with_config

    key_types = {key: _key_type(spec) for key, spec in keys_of(cls).items()}
    table = cast(Any, TypedDict)(cls.__name__, key_types, total=False)
    strictly = with_config(ConfigDict(strict=True, extra="forbid", allow_inf_nan=False))
    return Annotated[strictly(table), AfterValidator(partial(_create, cls))]


def _key_type(spec: Field[Any]) -> Any:
    import pydantic

    if entry := _entry_class(spec.type):
        return Annotated[list[_table_type(entry)], pydantic.AfterValidator(tuple)]
    bounds = pydantic.Field(**_bounds(spec))
    kinds = [Annotated[kind, bounds] if kind in (int, float) else kind for kind in alternatives(spec.type)]
    as_declared = pydantic.BeforeValidator(partial(_as_declared, spec.type))
    return Annotated[cast(Any, Union)[*kinds], as_declared]


def _bounds(spec: Field[Any]) -> dict[str, Any]:
    return {"le": _MOST_SECONDS, **spec.metadata} if spec.name.endswith("_s") else dict(spec.metadata)


def _entry_class(kind: Any) -> Any:
    """Return the dataclass of the entries if ``kind`` is a list of tables, else None."""
    return get_args(kind)[0] if get_origin(kind) is tuple and is_dataclass(get_args(kind)[0]) else None


def _as_declared(kind: Any, value: Any) -> Any:
    """Make the conversions that the manual allows. pydantic's own would also take "1" or true for a number."""
    if isinstance(value, list):
        return tuple(tuple(item) if isinstance(item, list) else item for item in value)
    if isinstance(value, dict):
        return {key: str(item) if type(item) in (int, float) else item for key, item in value.items()}
    return respell(value, kind)


def _create(cls: Any, values: dict[str, Any]) -> Any:
    for part in fields(cls):
        if is_dataclass(part.type):
            own = {key: values.pop(key) for key in keys_of(part.type) if key in values}
            values[part.name] = cast(Any, part.type)(**own)
    return cls(**values)


def _explain(error: ErrorDetails, path: tuple[Any, ...], cls: Any, table: Any, where: str) -> str:
    """Return the message for ``error``, which lies at ``path`` within ``table``."""
    if not isinstance(table, dict):
        return f"{where} is {_shown(table, where)}, expected a table: write [{where}]."
    known = keys_of(cls)
    if not path or path[0] not in known:  # A key that is not valid Unicode gives an empty path.
        key = next(key for key in table if key not in known)
        return f"{where}.{key} is not a known key{_nearest(key, list(known), where)}"
    key, *within = path
    name = f"{where}.{key}"
    value = table[key]
    spec = known[key]
    if entry := _entry_class(spec.type):
        if within and isinstance(value[index := within[0]], dict):
            return _explain(error, path[2:], entry, value[index], f"{name}[{index}]")
        return f"{name} is {_shown(value, name)}, expected a list of tables: write [[{name}]]."
    if lack := _BROKEN_BOUNDS.get(error["type"]):
        return f"{name} is {error['input']}, but {lack.format(**_bounds(spec))}."
    kinds = alternatives(spec.type)
    expected = [_expected(kind) for kind in kinds if not (str in kinds and get_origin(kind) is Literal)]
    return f"{name} is {_shown(value, name)}, expected {' or '.join(expected)}."


def _nearest(key: str, known: list[str], where: str) -> str:
    # Older torchtitan versions repeat the table's name in a key, as in checkpoint.enable_checkpoint.
    short = "_".join(word for word in key.lower().split("_") if word != where)
    near = [short] if short in known else difflib.get_close_matches(key.lower(), known, n=1, cutoff=0.6)
    return f"; did you mean {where}.{near[0]}?" if near else f"; known are {', '.join(sorted(known))}."


def _shown(value: object, name: str) -> str:
    """Describe the value of the key ``name``. Of one that may hold secrets, give only the type."""
    names = _TYPE_NAMES | {bool: "a boolean", list: "a list", dict: "a table"}
    kind = names.get(type(value), "a date or time")
    text = repr(value).lower() if isinstance(value, bool) else repr(value)
    if name.endswith(".env") and isinstance(value, dict):
        return "a table with a value of another type"
    if name.endswith(".env") or (name in ("launch", "launch.workers") and mentions_env(text)):
        return kind
    return f"{text if len(text) <= 60 else text[:57] + '...'} ({kind})"


def _expected(kind: Any) -> str:
    if get_origin(kind) is Literal:
        return "one of " + ", ".join(f'"{choice}"' for choice in get_args(kind))
    if get_origin(kind) is tuple:
        return "a list of strings" if get_args(kind)[0] is str else "a list of lists of strings"
    if get_origin(kind) is dict:
        return "a table of strings or numbers"
    return "true or false" if kind is bool else _TYPE_NAMES[kind]
