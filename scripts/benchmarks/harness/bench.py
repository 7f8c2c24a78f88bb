"""The interface of a bench."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from typing import Any, Protocol

Result = dict[str, Any]
"""Figures, as they are written to JSON."""
Table = tuple[str, list[str], list[list[str]]]
"""Title, header and rows."""


class Bench(Protocol):
    """A folder's ``bench`` module. The first line of its docstring says what it measures."""

    NOTES: list[str]
    """How to read its tables."""

    def add_options(self, parser: ArgumentParser) -> None:
        """Add its command-line options."""

    def measure(self, options: Namespace) -> Result:
        """Measure. Logs go below ``options.scratch``. Raises ChildFailed."""

    def tables(self, result: Result) -> list[Table]:
        """Show a result, which may have been read from JSON."""

    def failures(self, result: Result) -> list[str]:
        """Return a message for each violation of an invariant that must hold under any load."""


def option(parser: ArgumentParser, flag: str, default: Any, text: str) -> None:
    """Add an option of the default's type. A list of strings is also the list of choices."""
    if not isinstance(default, list):
        kind = {"type": type(default)}
    elif isinstance(default[0], str):
        kind = {"nargs": "*", "choices": default}
    else:
        kind = {"nargs": "+", "type": int}
    parser.add_argument(flag, default=default, help=f"{text} (default: %(default)s)", **kind)


def table_of(title: str, rows: list[dict[str, object]]) -> Table:
    """The keys are the header; a row that lacks one shows a dash."""
    header = list(max(rows, key=len, default={}))
    return title, header, [[str(row.get(key, "-")) for key in header] for row in rows]
