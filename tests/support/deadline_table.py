"""Writes the manual's table of deadlines from ``lighthouse.common.deadlines``: ``python tests/support/deadline_table.py``."""

import importlib
import pkgutil
import re
from pathlib import Path

from lighthouse.common import deadlines
from lighthouse.common.deadlines import Configured, Cost, Deadline

PAGE = Path(__file__).parents[2] / "docs/deadlines.md"
_TABLE = re.compile(r"(?s)(?<=<!-- begin deadlines -->\n).*?(?=<!-- end deadlines -->)")


def entries():
    """Return all deadlines, by names such as "state.PIN"."""
    return {
        f"{module.name}.{name}": value
        for module in pkgutil.iter_modules(deadlines.__path__)
        for name, value in vars(importlib.import_module(f"{deadlines.__name__}.{module.name}")).items()
        if isinstance(value, Deadline | Configured)
    }


def default_s(entry):
    return entry.s if isinstance(entry, Deadline) else entry.default_s


def _row(entry):
    seconds = default_s(entry)
    limit = f"{seconds / 60:g} min" if seconds >= 120 and seconds % 60 == 0 else f"{seconds:g} s"
    if isinstance(entry, Configured):
        limit += f": {entry.set_by}"
    return f"| {entry.waits_for} | {limit} | {entry.then} |\n"


def _is_listed(entry):
    """A fixed limit that costs no group its place needs no decision from a user."""
    return isinstance(entry, Configured) or entry.cost not in (Cost.NOTHING, Cost.REPORT, Cost.CALL)


def table():
    """Return the Markdown table, with the costliest deadlines first, and among those the longest."""
    text = "| Waiting for | Default limit | On expiry |\n| --- | --- | --- |\n"
    ordered = sorted(filter(_is_listed, dict.fromkeys(entries().values())), key=default_s, reverse=True)
    for cost in (cost for cost in reversed(Cost) if any(entry.cost is cost for entry in ordered)):
        text += (
            f"| **Can cost {cost.value}** | | |\n"
            if cost is not Cost.NOTHING
            else "| **Costs only time** | | |\n"
        )
        text += "".join(_row(entry) for entry in ordered if entry.cost is cost)
    return text


def updated_page():
    return _TABLE.sub(lambda _: f"\n{table()}\n", PAGE.read_text())


if __name__ == "__main__":
    PAGE.write_text(updated_page())
