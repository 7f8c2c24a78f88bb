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
    "A compilation, the opening of data, or a batch that has already stalled another group",
    "The group counts as hung.",
    Cost.MEMBERSHIP,
)
OPENING_RETRIES = Configured(
    "`busy_timeout_ms`",
    DEFAULT_BUSY_TIMEOUT_MS / 1000,
    "An absent group's data to open without an error",
    "The last error is raised, and another group tries.",
    Cost.STATE,
)
QUICK_OPENING = Deadline(
    0.2,
    "A group without work to open the data that it is about to get",
    "It goes on opening during the next steps.",
    Cost.NOTHING,
)
WORKER_END = Deadline(
    5.0,
    "Each worker of a closed loader to end",
    "torch terminates it.",
    Cost.NOTHING,
)
