"""Every deadline of the product, with what its expiry costs. There is one module for each part of the product.

No timeout destroys the newest state (promise P14). A deadline that can do so must therefore be a long limit.
``lighthouse.common.timeouts`` computes the limits that follow from ``timeout_ms``.

The interval of a poll or a heartbeat is not a deadline, and stays beside its loop. Its name has one of the words POLL,
EVERY, PAUSE, SLICE, LOOK, TICK or BACKOFF. docs/deadlines.md is generated from these modules.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

START_S = 1800.0
"""How long any part of a run waits for another one to start. This is the default of ``init_process_group``."""


class Cost(Enum):
    """The most that the expiry of a deadline can destroy."""

    NOTHING = "nothing"
    """The caller tries again, takes another way, or is ending anyway."""
    REPORT = "a report"
    """Log lines, metrics or stacks are missing."""
    CALL = "a call"
    """A command or a function outside the training loop reports an error to its caller."""
    MEMBERSHIP = "a place in the quorum"
    """A group is left out, keeps its state, and can return."""
    CHECKPOINT = "a checkpoint"
    PROCESS = "a process"
    """A process ends that holds no state, or whose state another group or the disk also has."""
    STATE = "the newest state"


@dataclass(frozen=True, slots=True)
class Deadline:
    """A deadline with a fixed limit."""

    s: float
    waits_for: str
    """A noun phrase, such as "A killed process to end"."""
    then: str
    """One sentence that says what happens at the expiry."""
    cost: Cost

    @property
    def ms(self) -> int:
        """The limit in milliseconds."""
        return round(1000 * self.s)


@dataclass(frozen=True, slots=True)
class Configured:
    """Describes a deadline whose limit follows from the run's settings. The last fields are those of ``Deadline``."""

    set_by: str
    """The formula in Markdown, such as "`timeout_ms` / 4". A test evaluates it. Any words follow after a comma."""
    default_s: float
    waits_for: str
    then: str
    cost: Cost


SILENCES = 5
"""Outside the steps, a connected process may be silent for this many ``timeout_ms``."""
SLOWEST_GROUP = 4
"""A group may take this many times as long as another for the same work (rule M31)."""

LINK_TEST_FLOOR_S = 2.0
"""The wait for a link test, however short ``timeout_ms`` is. Then the test has failed."""
LOG_CLOSE_S = 5.0
"""The wait for queued log lines, at a Manager's shutdown or a fatal error."""
LOGS_AT_EXIT_S = START_S
"""The wait for queued log lines, at a normal exit."""
STORE_S = START_S
"""The wait for the Lighthouse's store. Then the Lighthouse exits. Training continues."""
LEASE_TERM_S = 1.5
"""The wait for a sign of life from the active Lighthouse, on Kubernetes. Then a standby Lighthouse takes over."""
IDLE_LEASE_TERM_S = 12.0
"""The wait for a sign of life from an active Lighthouse without groups, on Kubernetes. Then a standby Lighthouse takes over."""
HOLDER_ANSWER_S = 1.5
"""The wait for the active Lighthouse's answer to a standby."""
HANDSHAKE_S = 5.0
"""The wait for the handshake or first message of a connection."""
STATUS_CALL_S = 5.0
"""The wait for the Lighthouse's status, or its receipt for an exit."""
MONITORING_S = 2.0
"""The wait for the export of a trace, or the dashboard's end."""
FIRST_WRITER_S = START_S
"""The wait for group 0 and the Lighthouse, in a barrier before the job's first step."""
FINISHING_GROUPS_MS = 1_800_000
"""The wait for a framework's script to end after training, while a restarted group has only an older state. Then that group
trains the last steps again, and may write the output at the same time.
"""
