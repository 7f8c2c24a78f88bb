"""Converts the restart policy's records to and from JSON values, for a launcher that adopts the run. Pure.

Times are stored on the wall clock, because the next launcher may run on another machine. ``offset_ms`` is the wall clock
minus the policy's clock.
"""

from __future__ import annotations

from dataclasses import fields
from typing import Any

from torchft_plus.core.launch.policy.budgets import Budget

Snapshot = dict[str, Any]


def save_fields(record: Any, offset_ms: int) -> Snapshot:
    """Return the numbers, booleans, strings and budgets of a dataclass. A field whose name ends in ``_ms`` is a time."""
    saved: Snapshot = {}
    for name, value in ((field.name, getattr(record, field.name)) for field in fields(record)):
        if isinstance(value, Budget):
            saved[name] = value.save(offset_ms)
        elif name.endswith("_ms"):
            saved[name] = None if value is None else value + offset_ms
        elif isinstance(value, int | str):
            saved[name] = value
    return saved


def restore_fields(record: Any, saved: Snapshot, offset_ms: int) -> None:
    """Restore the fields that ``save_fields`` returned. A field that is missing in ``saved`` keeps its value."""
    for name in save_fields(record, 0).keys() & saved.keys():
        value = saved[name]
        budget = getattr(record, name)
        if isinstance(budget, Budget):
            budget.restore(value, offset_ms)
        else:
            setattr(record, name, value - offset_ms if name.endswith("_ms") and value is not None else value)
