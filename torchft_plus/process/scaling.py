"""What a rank knows about a run whose number of groups may change (docs/scaling.md)."""

from __future__ import annotations

import os

STARTING_GROUPS_VARIABLE = "TORCHFT_PLUS_STARTING_GROUPS"
"""``launch.replicas``. It is empty unless the run file provides for another number of groups."""


def starting_groups() -> int | None:
    """Return the number of groups that a scalable run started with, or None if the run is not scalable."""
    text = os.environ.get(STARTING_GROUPS_VARIABLE, "")
    return int(text) if text.isdecimal() else None
