"""Turns the result of ``json.loads`` into dataclasses and typed containers, with pydantic.

``json`` reads and writes the text, because pydantic's own parser refuses the surrogates in the names of some files.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pydantic import TypeAdapter


def validated[T](kind: type[T], value: Any, required: Iterable[str] = ()) -> T:
    """Return ``value`` as a ``kind``. Unknown keys are ignored, so that a format can gain fields.

    Args:
        kind: A dataclass, or any other annotation. A ``str`` with a constraint refuses surrogates.
        value: Plain JSON values.
        required: The fields that ``value`` must have although they have a default.

    Raises:
        ValueError: ``value`` does not fit. The message names the first such field.
    """
    from pydantic import ValidationError  # It takes 0.1 s, and most processes read no such data.

    try:
        result: T = _adapter(kind).validate_python(value)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        field = ".".join(map(str, first["loc"])) or "the whole value"
        raise ValueError(f"{field:.120}: {first['msg']}") from None
    for field in required:
        if field not in value:
            raise ValueError(f"{field}: Field required")
    return result


@functools.cache
def _adapter(kind: Any) -> TypeAdapter[Any]:
    from pydantic import TypeAdapter

    return TypeAdapter(kind)
