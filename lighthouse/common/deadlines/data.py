"""Slow steps and data loaders."""

from lighthouse.common.deadlines import Configured, Cost, Deadline
from lighthouse.common.timeouts import DEFAULT_BUSY_TIMEOUT_MS

LEAST_STEP_LIMIT = Deadline(
    10.0,
    "A group to make progress. Long steps and earlier pauses raise this limit, up to `timeout_ms`",
    "The group is reported, and is evicted if `early_eviction` allows it.",
    Cost.MEMBERSHIP,
)
SLOW_WORK = Configured(
    "`busy_timeout_ms`",
    DEFAULT_BUSY_TIMEOUT_MS / 1000,
    "A compilation, or a batch that has already stalled another group",
    "The group counts as hung.",
    Cost.MEMBERSHIP,
)
WORKER_END = Deadline(
    5.0,
    "Each worker of a closed loader to end",
    "torch terminates it.",
    Cost.NOTHING,
)
