"""The size of the stock job that a run equals, as a rank's environment tells it."""

from __future__ import annotations

import os

from torchft_plus.core.config.batch import resolve_batch

ONE_GROUP = "run all ranks as one group with --replicas 1, which recovers from its autosaves"
"""The way forward for whatever needs all ranks of the job in one process group."""


def stock_groups() -> int:
    """Return the number of groups of the stock job, or 0 if the environment does not say."""
    virtual = resolve_batch({}, os.environ, "constant").virtual_groups
    groups = os.environ.get("NUM_REPLICA_GROUPS", "")
    return virtual or (int(groups) if groups.isdecimal() else 0)
