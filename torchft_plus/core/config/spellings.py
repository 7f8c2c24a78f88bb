"""The other ways to write a value: a whole number as 1e3, a choice in any letter case, and the words for "off"."""

import types
from typing import Any, Literal, Union, get_args, get_origin

OFF_WORDS = ("off", "none", "false")
_OFF_CHOICES = ("off", "none", "never")


def alternatives(kind: Any) -> tuple[Any, ...]:
    """Return the members of a union except None, or ``kind`` alone."""
    members = get_args(kind) if get_origin(kind) in (Union, types.UnionType) else (kind,)
    return tuple(member for member in members if member is not types.NoneType)


def respell(value: Any, kind: Any) -> Any:
    """Return ``value`` as the type ``kind`` spells it: 1e3 as an int, or a choice in its own letter case.

    False and the ``OFF_WORDS`` stand for the choice that turns a setting off. A type that lists all those words keeps
    the one that was written. Any other value is returned as it is.
    """
    kinds = alternatives(kind)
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
