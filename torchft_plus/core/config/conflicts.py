"""The settings that ``exact_sums`` excludes. A run file is checked against the same rows as a rank's final settings. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple


class Conflict(NamedTuple):
    """A key of ``[fault_tolerance]`` that may have only the values ``allowed``."""

    key: str
    allowed: tuple[object, ...]
    message: str


CODEC = Conflict(
    "gradient_codec",
    ("none",),
    "exact_sums cannot be combined with a codec, which rounds each group's sum: remove gradient_codec or codec=",
)
ELASTIC = Conflict("batch", (None, "constant", "wait"), "exact_sums needs a constant batch")
_EVERY_BATCH = 'exact_sums needs every batch in every step: remove on_death = "skip" and max_micro_batches'
SHORT_STEPS = Conflict("on_death", ("recompute",), _EVERY_BATCH)
WITH_EXACT_SUMS = (
    CODEC,
    ELASTIC,
    SHORT_STEPS,
    Conflict("max_micro_batches", (0,), _EVERY_BATCH),
    Conflict("semi_sync_method", (None,), "exact_sums needs gradients that are averaged in every step"),
)


def conflict_with_exact_sums(values: Mapping[str, Any]) -> Conflict | None:
    """Return the first row that ``values``, which has all their keys, violates."""
    return next((row for row in WITH_EXACT_SUMS if values[row.key] not in row.allowed), None)
