"""Sets values from a run file or a command line in torchtitan's nested config dataclasses. Imports no torchtitan."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import difflib
import types
from collections.abc import Mapping
from typing import Any, Literal, Union, cast, get_args, get_origin, get_type_hints

from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.overrides import override_value
from torchft_plus.core.config.spellings import respell


@dataclasses.dataclass(frozen=True, slots=True)
class Flag:
    """The value of a command line flag, which is parsed once the type of its field is known."""

    text: str | None
    """None for a flag without a value."""


def field_kind(target: Any, key: str) -> Any:
    """Return the type of a field of one of torchtitan's configs, or of its value if there is no usable annotation."""
    kind = next((field.type for field in dataclasses.fields(target) if field.name == key), "")
    if not isinstance(kind, str):
        return kind
    with contextlib.suppress(NameError, KeyError, TypeError, AttributeError):
        return get_type_hints(cast(Any, type(target)))[key]
    value = getattr(target, key, None)
    return Any if value is None else cast(Any, type(value))


def with_values(target: Any, values: Mapping[str, Any], *, validate: bool, prefix: str = "") -> Any:
    """Return a copy of ``target`` with nested ``values`` set. ``target`` may be frozen or shared, and is not modified.

    An optional config, such as 0.4's ``checkpointer``, is created by ``true`` or a table, and removed by ``false``.

    Args:
        target: A dataclass, a dict, or a list, whose keys are "0", "1" and so on.
        values: Nested tables of TOML values or ``Flag``s.
        validate: Run ``__post_init__`` of each dataclass that was changed.
        prefix: The dotted path of ``target``, for error messages.

    Raises:
        ConfigError: A key is unknown, or a value has the wrong type.
    """
    present: dict[str, Any]
    kinds: dict[str, Any] = {}
    if dataclasses.is_dataclass(target):
        kinds = {field.name: field_kind(target, field.name) for field in dataclasses.fields(target)}
        present = {key: getattr(target, key, None) for key in kinds}
    elif isinstance(target, list | dict):
        present = (
            dict(target) if isinstance(target, dict) else {str(i): item for i, item in enumerate(target)}
        )
    else:
        raise ConfigError(f"{prefix[:-1]} is {target!r} in torchtitan's config, so it cannot be a table.")
    result: Any = copy.copy(target)
    for key, value in values.items():
        if key not in present:
            near = difflib.get_close_matches(key, present, n=1) or present
            raise ConfigError(
                f"{prefix}{key} is not a field of the installed torchtitan's config: use its names,"
                f" such as {', '.join(prefix + suggestion for suggestion in near)}."
            )
        kind = kinds.get(key, Any if present[key] is None else type(present[key]))
        value = _new_value(present[key], value, kind, prefix + key, validate)
        if isinstance(result, list):
            result[int(key)] = value
        elif isinstance(result, dict):
            result[key] = value
        else:
            object.__setattr__(result, key, value)
    post_init = getattr(result, "__post_init__", None) if validate else None
    if post_init:
        post_init()
    return result


def init_values(config: Any) -> dict[str, Any]:
    """Return the arguments with which the dataclass of ``config`` creates a copy of it."""
    return {field.name: getattr(config, field.name) for field in dataclasses.fields(config) if field.init}


def with_members(config: Any, **members: Any) -> Any:
    """Return a copy of ``config`` as an instance of a new subclass that has ``members``, such as another ``build``."""
    return type("Config", (type(config),), members)(**init_values(config))


def typed_value(value: Any, kind: Any, name: str) -> Any:
    """Return the TOML value or ``Flag`` of the key ``name`` as the plain type ``kind``. Raises ConfigError."""
    if isinstance(value, dict):
        raise ConfigError(f"{name} cannot be a table, expected {kind.__name__}.")
    return _new_value(None, value, kind, name, validate=False)


def _new_value(old: Any, value: Any, kind: Any, name: str, validate: bool) -> Any:
    optional = _optional_config(kind)
    if isinstance(value, Flag):
        value = _parse(value.text, bool if optional else kind, name)
    if optional and value is False:
        return None
    if optional and old is None and (value is True or isinstance(value, dict)):
        old = _with_defaults(optional, name)
    if optional and value is True:
        value = {}
    if isinstance(value, dict):
        return with_values(old, value, validate=validate, prefix=f"{name}.")
    value = respell(value, kind)
    if optional or dataclasses.is_dataclass(old):
        raise ConfigError(f"{name} is {value!r}, expected a table.")
    if not _fits(value, kind):
        wanted = kind.__name__ if isinstance(kind, type) else str(kind).replace("typing.", "")
        raise ConfigError(f"{name} is {value!r}, expected {wanted}.")
    if kind is float:
        return float(value)
    return tuple(value) if isinstance(old, tuple) else value


def _with_defaults(kind: Any, name: str) -> Any:
    """Create the dataclass ``kind`` without validating it, since its defaults alone may be invalid."""
    made = object.__new__(kind)
    for field in dataclasses.fields(kind):
        if field.default is not dataclasses.MISSING:
            object.__setattr__(made, field.name, field.default)
        elif field.default_factory is not dataclasses.MISSING:
            object.__setattr__(made, field.name, field.default_factory())
        else:
            raise ConfigError(
                f"{name} is not set, and {name}.{field.name} has no default: set it in the recipe."
            )
    return made


def _optional_config(kind: Any) -> Any:
    """Return the dataclass ``C`` if ``kind`` is ``C | None``, else None."""
    kinds: tuple[Any, ...] = get_args(kind) if get_origin(kind) in (Union, types.UnionType) else ()
    match kinds:
        case (config, types.NoneType) if dataclasses.is_dataclass(config):
            return config
        case _:
            return None


def _parse(text: str | None, kind: Any, name: str) -> Any:
    if (get_origin(kind) or kind) not in (list, tuple):
        return override_value(text, kind, name)
    if text is None or text.startswith("["):
        return override_value(text, list, name)
    item = next(iter(get_args(kind)), str)
    return [override_value(part, item, name) for part in text.split(",") if part]


def _fits(value: object, kind: Any) -> bool:
    """Return whether ``value`` has the type ``kind``. Types that TOML cannot express are left to torchtitan."""
    origin = get_origin(kind) or kind
    if origin is Literal:
        return value in get_args(kind)
    if origin in (Union, types.UnionType):
        return any(_fits(value, alternative) for alternative in get_args(kind))
    if origin in (bool, int, float, str, list, tuple, dict, types.NoneType):
        return type(value) is origin or (type(value), origin) in ((int, float), (list, tuple))
    return True
