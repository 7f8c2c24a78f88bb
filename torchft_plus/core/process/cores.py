"""How many processor cores a rank can use."""

from __future__ import annotations

import math
import os
from pathlib import Path

_CGROUP = Path("/sys/fs/cgroup")
_QUOTA_FILES = (("cpu.max",), ("cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"))
"""The files with a container's quota and its period, in versions 2 and 1 of cgroups."""


def cores_of_rank() -> int:
    """Return this rank's share of the host's or the container's cores, at least 1."""
    host_cores = os.cpu_count() or 1
    allowed_cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else host_cores
    ranks = max(1, int(os.environ.get("LOCAL_WORLD_SIZE") or 1))
    # The affinity is not divided, because a launcher may have bound each rank to cores of its own.
    return max(1, min(allowed_cores, int(min(host_cores, _quota_cores()) / ranks)))


def _quota_cores() -> float:
    """Return the container's quota. A process that exceeds it is stopped with all its threads, including training."""
    for names in _QUOTA_FILES:
        try:
            quota_us, period_us = map(int, " ".join((_CGROUP / name).read_text() for name in names).split())
        except (OSError, ValueError):  # The other version of cgroups, or the quota "max".
            continue
        if quota_us > 0:
            return quota_us / period_us
    return math.inf
