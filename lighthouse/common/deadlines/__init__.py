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
