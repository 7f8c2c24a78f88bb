"""The stock data sources that this process has opened. Each is unsplit, so the loaders of all virtual groups can derive from it.

Opening one may list thousands of remote files, or scan the whole corpus. A rank that outlives its group keeps them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

_opened: list[tuple[object, Any]] = []


def opened_once(arguments: object, open_source: Callable[[], Any]) -> Any:
    """Return the source that equal ``arguments`` have opened before, or else call ``open_source``."""
    for earlier, source in _opened:
        if _are_equal(earlier, arguments):
            return source
    source = open_source()
    _opened.append((arguments, source))
    return source


def forget() -> None:
    """Call when a training ends, because the files may change before the next."""
    _opened.clear()


def _are_equal(one: object, other: object) -> bool:
    try:
        return bool(one == other)
    except ValueError:  # Arrow's filters and NumPy's arrays have no truth value.
        return False
