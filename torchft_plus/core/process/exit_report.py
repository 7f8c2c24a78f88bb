"""Tells the launcher why a rank ends, if no Manager can."""

from __future__ import annotations

import os
from typing import Any

from lighthouse.common.event_schema import Refusal
from lighthouse.common.events import EventLog
from torchft_plus.core.process import standby, succession

_reporting_pid: list[int] = []


def report_as_rank() -> None:
    """Let this process report, although it is only a descendant of the rank."""
    _reporting_pid[:] = [os.getpid()]


def report(status: int, reason: str, cause: Refusal | None = None) -> None:
    """Log the event ``crashed``, as ``emit`` does."""
    emit("crashed", status=status, reason=reason, **({} if cause is None else {"cause": cause.value}))


def emit(kind: str, **fields: Any) -> None:
    """Log an event if this process is a rank that our launcher has started. Never raises."""
    replica_id = os.environ.get("REPLICA_ID")
    rank = os.environ.get("RANK")
    # A rank leads its session, unlike the processes that inherit its variables. A standby shares its group's log.
    is_rank = os.environ.get("TORCHFT_PLUS_LAUNCHED") and os.getpid() in (os.getsid(0), *_reporting_pid)
    if is_rank and replica_id and rank and not (standby.is_waiting() or succession.overlaps()):
        events = EventLog.from_environment(f"{replica_id}.{rank}", f"{replica_id}.{rank}")
        events.emit(kind, **fields)
        events.close()
