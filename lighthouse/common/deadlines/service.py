"""The Lighthouse, its clients and the logs."""

from __future__ import annotations

from lighthouse.common.deadlines import START_S, Cost, Deadline

LOG_WRITE = Deadline(
    0.1, "A log line to be written", "The thread continues, and the line stays queued.", Cost.NOTHING
)
LOG_CLOSE = Deadline(
    5.0,
    "Queued log lines, at a Manager's shutdown or a fatal error",
    "They stay queued for as long as the process lives.",
    Cost.REPORT,
)
LOGS_AT_EXIT = Deadline(
    START_S, "Queued log lines, at a normal exit", "The process exits without them.", Cost.REPORT
)
