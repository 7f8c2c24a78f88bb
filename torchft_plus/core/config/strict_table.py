"""Strict reading of TOML tables into dataclasses, and of overrides from the command line."""

import difflib
import json
import math
import re
import types
from collections.abc import Mapping, Sequence
from dataclasses import Field, field, fields, is_dataclass
from typing import Any, Literal, Union, cast, get_args, get_origin

from torchft_plus.core.config import toml_file

Override = tuple[str, str, str | None]
"""(section, key, value as text; None for a bare flag)"""
_MOST_SECONDS = 1e300
"""More would overflow as milliseconds."""
_MOST_CHARACTERS = 4_000
OFF_WORDS = ("off", "none", "false")
_OFF_CHOICES = ("off", "none", "never")


class ConfigError(ValueError):
    """The run file or an override is invalid. The message names the key and the fix."""

    def __str__(self) -> str:
        """Return the message. If it quotes a huge key or value, leave out its middle."""
        text = super().__str__()
        half = _MOST_CHARACTERS // 2
        return text if len(text) <= _MOST_CHARACTERS else f"{text[:half]} ... {text[-half:]}"


def number(default: Any, least: float, above: bool = False, most: float = math.inf) -> Any:
    """Return a dataclass field with bounds, which ``load_table`` enforces. With ``above``, ``least`` itself is excluded."""
    return field(default=default, metadata={"least": least, "above": above, "most": most})


def load_table[T](cls: type[T], table: Mapping[str, Any], where: str) -> T:
    """Create the dataclass ``cls`` from a TOML table.

    Args:
        cls: a dataclass whose fields are plain values, Literals, tuples or dicts of strings, tuples of
            dataclasses, or unions.
        table: the table as tomllib gives it.
        where: name of the table, for error messages.

    Raises:
        ConfigError: unknown key (the nearest known one is named), wrong type, or a number out of range.
    """
    if not isinstance(cast(object, table), Mapping):
        raise ConfigError(f"{where} is {_shown(table)}, expected a table: write [{where}].")
    known = keys_of(cls)
    values: dict[str, Any] = {}
    for key, value in table.items():
        if key not in known:
            raise ConfigError(f"{where}.{key} is not a known key{_nearest(key, documented_keys(cls), where)}")
        spec = known[key]
        converted = _convert(value, spec.type, f"{where}.{key}")
        _check_range(converted, spec.metadata, f"{where}.{key}")
        values[spec.name] = converted
    for part in fields(cast(Any, cls)):
        if is_dataclass(part.type):
            own = {key: values.pop(key) for key in keys_of(part.type) if key in values}
            values[part.name] = cast(Any, part.type)(**own)
    return cls(**values)


def keys_of(cls: Any) -> dict[str, Field[Any]]:
    """Return a table's fields by key. A nested dataclass contributes its fields instead of itself."""
    specs = [spec for f in fields(cls) for spec in (fields(f.type) if is_dataclass(f.type) else [f])]
    return {spec.name: spec for spec in specs}


def documented_keys(cls: Any) -> list[str]:
    """Return a table's keys."""
    return list(keys_of(cls))


def _nearest(key: str, known: Sequence[str], where: str) -> str:
    # Older torchtitan versions repeat the table's name in a key, as in checkpoint.enable_checkpoint.
    short = "_".join(word for word in key.lower().split("_") if word != where)
    near = [short] if short in known else difflib.get_close_matches(key.lower(), known, n=1, cutoff=0.6)
    if near:
        return f"; did you mean {where}.{near[0]}?" if where else f"; did you mean [{near[0]}]?"
    return f"; known are {', '.join(sorted(known))}."


def _shown(value: object) -> str:
    kinds: dict[Any, str] = {bool: "a boolean", int: "a whole number", float: "a number", str: "a string"}
    kinds |= {list: "a list", dict: "a table"}
    kind = kinds.get(type(value), "a date or time")
    text = repr(value).lower() if isinstance(value, bool) else repr(value)
    return f"{text if len(text) <= 60 else text[:57] + '...'} ({kind})"


def _alternatives(kind: Any) -> tuple[Any, ...]:
    return get_args(kind) if get_origin(kind) in (Union, types.UnionType) else (kind,)


def _expected(kind: Any) -> str:
    if get_origin(kind) is Literal:
        return "one of " + ", ".join(f'"{choice}"' for choice in get_args(kind))
    if get_origin(kind) is tuple:
        return "a list of strings" if get_args(kind)[0] is str else "a list of lists of strings"
    if get_origin(kind) is dict:
        return "a table of strings or numbers"
    return {bool: "true or false", int: "a whole number", float: "a number", str: "a string"}[kind]


def respell(value: Any, kind: Any) -> Any:
    """Return ``value`` as the type ``kind`` spells it: 1e3 as an int, or a choice in its own letter case.

    False and the ``OFF_WORDS`` stand for the choice that turns a setting off. A type that lists all those words keeps
    the one that was written. Any other value is returned as it is.
    """
    kinds = _alternatives(kind)
    # Beyond 2**53 a float may not be the number that was written.
    if type(value) is float and int in kinds and float not in kinds:
        return int(value) if value.is_integer() and abs(value) < 2**53 else value
    choices = [
        choice
        for alternative in kinds
        if get_origin(alternative) is Literal
        for choice in get_args(alternative)
    ]
    if isinstance(value, str) and all(word in choices for word in OFF_WORDS):
        return value
    means_off = value is False or (isinstance(value, str) and value.lower() in OFF_WORDS)
    off = next((choice for choice in choices if choice in _OFF_CHOICES), None)
    if means_off and off and bool not in kinds:
        return off
    if isinstance(value, str) and value not in choices:
        return next(
            (
                candidate
                for candidate in choices
                if isinstance(candidate, str) and candidate.lower() == value.lower()
            ),
            value,
        )
    return value


def _convert(value: object, kind: Any, name: str) -> Any:
    if get_origin(kind) is tuple and is_dataclass(entry := get_args(kind)[0]):
        if not isinstance(value, list) or not all(
            isinstance(item, dict) for item in cast(list[object], value)
        ):
            raise ConfigError(
                f"{name} is {_shown(cast(object, value))}, expected a list of tables: write [[{name}]]."
            )
        tables = enumerate(cast(list[dict[str, Any]], value))
        return tuple(load_table(cast(Any, entry), table, f"{name}[{index}]") for index, table in tables)
    kinds = [k for k in _alternatives(kind) if k is not types.NoneType]
    for candidate in kinds:
        accepted, converted = _accept(respell(value, kind), candidate)
        if accepted:
            return converted
    expected = [_expected(k) for k in kinds if not (str in kinds and get_origin(k) is Literal)]
    raise ConfigError(f"{name} is {_shown(value)}, expected {' or '.join(expected)}.")


def _accept(value: object, kind: Any) -> tuple[bool, Any]:
    origin = get_origin(kind)
    if origin is Literal:
        return value in get_args(kind), value
    if origin is tuple:
        if not isinstance(value, list):
            return False, value
        parts = [_accept(item, get_args(kind)[0]) for item in cast(list[object], value)]
        return all(accepted for accepted, _ in parts), tuple(converted for _, converted in parts)
    if origin is dict:
        table = cast(dict[str, object], value) if isinstance(value, dict) else {}
        is_text = isinstance(value, dict) and all(type(v) in (str, int, float) for v in table.values())
        return is_text, {key: str(v) for key, v in table.items()}
    if kind is float and type(value) is int:
        try:
            exact = float(value) == value
        except OverflowError:
            exact = False
        return exact, float(value) if exact else value
    return type(value) is kind, value  # exact: true is not a whole number


def _check_range(value: object, metadata: Mapping[str, Any], name: str) -> None:
    if isinstance(value, float) and not math.isfinite(value):
        raise ConfigError(f"{name} is {value}, but it must be a finite number.")
    if "least" not in metadata or not isinstance(value, int | float):
        return
    least = metadata["least"]
    above = metadata["above"]
    if value < least or (above and value == least):
        raise ConfigError(
            f"{name} is {value}, but it must be {'more than' if above else 'at least'} {least}."
        )
    most = min(metadata.get("most", math.inf), _MOST_SECONDS if name.endswith("_s") else math.inf)
    if value > most:
        raise ConfigError(f"{name} is {value}, but the limit is {most}.")


def parse_overrides(arguments: Sequence[str]) -> list[Override]:
    """Split ``--section.key value``, ``--section.key=value`` and bare ``--section.key`` (a flag).

    Returns:
        (section, key, value) in order; value is None for a bare flag. Dashes in names become underscores.

    Raises:
        ConfigError: an argument has none of these forms.
    """
    found: list[Override] = []
    rest = list(arguments)
    while rest:
        word = rest.pop(0)
        match = re.fullmatch(r"--([A-Za-z][\w-]*)\.([A-Za-z][\w.-]*)(?:=(.*))?", word, re.DOTALL)
        if match is None:
            raise ConfigError(f"{word!r} is not understood: write overrides as --section.key value.")
        section, key, value = match.groups()
        if value is None and rest and not rest[0].startswith("--"):
            value = rest.pop(0)
        found.append((section.replace("-", "_"), key.replace("-", "_"), value))
    return found


def override_value(text: str | None, kind: Any, name: str) -> Any:
    """Read ``text`` as the field's type would be written in TOML; strings need no quotes."""
    if text is None:
        if bool not in _alternatives(kind):
            raise ConfigError(f"--{name} needs a value.")
        return True
    kinds = _alternatives(kind)
    wants_text = str in kinds and int not in kinds
    # Numbers in a list or table of strings keep their spelling.
    parse_float = str if get_origin(kind) in (tuple, dict) else float
    source = text.lower() if text.lower() in ("true", "false") else text
    try:
        value = toml_file.parse(f"value = {source}", parse_float)["value"]
    except toml_file.TomlError as error:
        if isinstance(error, toml_file.TooDeep) and not wants_text:
            raise ConfigError(f"--{name} {error}.") from error
        value = text
    return text if wants_text and not isinstance(value, str) else respell(value, kind)


def as_toml(words: list[str]) -> str:
    """Return ``words`` as a TOML array. TOML's strings are JSON's, except that they may not contain DEL."""
    return json.dumps(words, ensure_ascii=False).replace("\x7f", r"\u007f")
