"""Tells the failures that a program causes itself, and may repeat, from those that happen to it. Pure.

A kill, a pause, a preemption and a lost host say nothing about the program, and only use up the restart budgets. So does
a crash during start-up, which is cheap to retry, unless the script refuses the output that the run itself has written.

An outage of storage or of a service can surface as any error, so only time tells it from a fault of the program.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from lighthouse.common import exit_status
from lighthouse.history.incarnation_health import IncarnationHealth
from torchft_plus.core.config.restarts import RestartOptions
from torchft_plus.core.launch.policy.budgets import doubled
from torchft_plus.core.launch.policy.crashes import is_crash

_OUTAGE_DELAYS = 6
"""An error that ends each restart of a group may pass within this many of the longest restart delays."""
_KILLS = {-signal.SIGKILL, -signal.SIGTERM, 128 + signal.SIGKILL, 128 + signal.SIGTERM}
_OUTPUT_EXISTS = re.compile(
    r"FileExistsError|File exists|already (exist|contain)|overwrite(?!_cache)"
    r"|(?<!\[Errno 39\] Directory )(not|non|n't|must be)[ -]?empty"
    r"|assert not .*(exists|is_?dir|listdir|iterdir)",
    re.IGNORECASE,
)
START_ADVICE = (
    "A restarted group runs the script from the top, and finds the files that this run has written. If the script checks"
    " for those, turn the check off or move it into your job script. Do not let it clear the folder."
)


@dataclass(frozen=True, slots=True)
class StepFault:
    """The program has crashed or hung."""

    step: int
    """The last committed step, or 0."""
    cause: str


@dataclass(frozen=True, slots=True)
class StartFault:
    """The script has ended before it joined a run that has already trained."""

    cause: str
    refuses_output: bool
    """Whether it seems to object to existing files."""


Fault = StepFault | StartFault


def attempts(options: RestartOptions) -> int:
    """Return how often a fault must occur to count as repeatable. A user who raises ``max_restarts`` expects it to pass."""
    return options.max_restarts + 1 if options.max_restarts > RestartOptions().max_restarts else 2


def outage_ms(options: RestartOptions) -> int:
    """Return for how long faults may be a passing outage. A user who lowers ``max_restarts`` wants a quick end."""
    if options.max_restarts < RestartOptions().max_restarts:
        return 0
    return _OUTAGE_DELAYS * options.restart_delay_max_ms


def outage_delay_ms(options: RestartOptions, restarts: int) -> int:
    """Return the delay of a group that has been restarted so often during what may be an outage."""
    longest_ms = options.restart_delay_max_ms
    return min(doubled(longest_ms // 16, restarts - 1), longest_ms) if restarts else 0


def fault_of_exit(
    statuses: Collection[int], health: IncarnationHealth, run_step: int, cause: str, lines: Sequence[str]
) -> Fault | None:
    """Return the program's fault that has ended an incarnation, if there is one.

    Args:
        statuses: those with which its ranks have exited or are exiting. The others may crash because one was killed.
        health: the incarnation's.
        run_step: the furthest step of the run.
        cause, lines: the reason for the first exit, and that rank's last lines.
    """
    if _KILLS.intersection(statuses):
        return None
    has_crashed = any(map(is_crash, statuses))
    if health.reached_step is None:
        refuses_output = any(_OUTPUT_EXISTS.search(text) for text in (cause, *lines[-3:]))
        return StartFault(cause, refuses_output) if has_crashed and run_step else None
    has_ended_hang = exit_status.TRY_AGAIN in statuses and health.is_stuck_in_program
    if health.held_step is not None and (has_crashed or has_ended_hang):
        return StepFault(health.reached_step, cause)
    return None
