"""The kinds of faults that a launcher can inject, and how reports describe them."""

from __future__ import annotations

import signal
from dataclasses import dataclass
from typing import Literal

from lighthouse.common import exit_status
from lighthouse.history.event import Event
from lighthouse.history.exits import is_end_of_data


@dataclass(frozen=True, slots=True)
class FaultKind:
    """Describes the fault that one key of ``[[chaos]]`` injects."""

    participle: str
    """For the summary, as in "replica_1 killed"."""
    effect: Literal["ends", "freezes", "passes"] = "passes"
    """Whether the target exits and restarts, is frozen until resumed, or keeps running with a temporary fault."""


FAULTS = {
    "kill": FaultKind("killed", "ends"),
    "stop": FaultKind("frozen", "freezes"),
    "terminate": FaultKind("asked to leave", "ends"),
    "kill_host": FaultKind("lost its host", "ends"),
    "notice": FaultKind("got a preemption notice"),
    "out_of_memory": FaultKind("ran out of memory", "ends"),
    "hang": FaultKind("hung", "ends"),
    "hang_gil": FaultKind("hung with the GIL held", "ends"),
    "hold_gil": FaultKind("held the GIL"),
    "cut": FaultKind("was cut off"),
    "reset": FaultKind("had its connections reset"),
    "fail_communicator": FaultKind("had a communicator failure"),
    "dead_link": FaultKind("had a dead link"),
    "slow": FaultKind("had a slow link"),
    "slow_compute": FaultKind("computed slowly"),
    "lossy": FaultKind("had a lossy link"),
    "full_disk": FaultKind("had a full disk"),
    "corrupt": FaultKind("sent corrupted state"),
    "clock": FaultKind("had a wrong clock"),
    "nan": FaultKind("computed NaN"),
    "spike": FaultKind("computed a huge gradient"),
    "flip": FaultKind("had a bit flipped"),
}


def injected_kind(event: Event) -> FaultKind | None:
    """Return the kind of fault that a ``chaos`` event injected, or None for any other event."""
    return FAULTS.get(event.text("action")) if event.kind == "chaos" else None


def is_planned_stop(event: Event) -> bool:
    """Return whether a rehearsal asks a group to save and leave, as it does all others."""
    return event.kind == "chaos" and bool(event.fields.get("planned"))


class DeadLinks:
    """Follows the groups that have an injected ``dead_link``, so that its consequences count as injected too.

    No event marks the end of its duration. It counts until the group is restarted, or commits in a later quorum.
    """

    def __init__(self) -> None:
        self._quorum_id = 0
        self._broken_in: dict[str, int] = {}
        """The newest quorum at the time of each group's fault."""

    def __contains__(self, group: str) -> bool:
        return group in self._broken_in

    def add(self, event: Event) -> None:
        """Process one event."""
        group = event.subject
        quorum_id = event.integer("quorum_id")
        if event.kind == "quorum":
            self._quorum_id = max(self._quorum_id, quorum_id)
        elif event.kind == "chaos" and event.text("action") == "dead_link":
            self._broken_in[group] = self._quorum_id
        elif group in self._broken_in:
            has_recovered = event.kind == "commit" and quorum_id > self._broken_in[group]
            if has_recovered or event.kind in ("spawn", "cleared"):
                del self._broken_in[group]


def is_crash_while_leaving(status: int, signal_name: str, is_halted: bool) -> bool:
    """Whether a rank that was asked to leave failed by itself, and did not just obey a signal or follow another rank."""
    if signal_name:
        return signal_name not in ("SIGTERM", "SIGKILL")
    if is_halted and status == exit_status.REFUSED:
        return False
    return status not in (0, exit_status.TRY_AGAIN, exit_status.OUT_OF_DATA, 128 + signal.SIGTERM)


def crash_message(event: Event) -> str:
    """Describe a ``crashed`` event for the Lighthouse's log and its list of decisions."""
    rank = f"{event.replica_id}.{event.group_rank}"
    if is_end_of_data(event):
        return f"{rank} is out of data"
    return f"{rank} crashed with exit status {event.integer('status')}: {event.text('reason')}"
