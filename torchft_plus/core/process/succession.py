"""Keeps two incarnations of a group that run at the same time out of each other's event log (docs/updates.md).

A successor logs into a subfolder until it has taken over, and its predecessor does so from then on. Nothing here imports torch.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable

from lighthouse.common.events import EventLog

VARIABLE = "TORCHFT_PLUS_PREDECESSOR"
"""The launcher sets it to the incarnation that this one will replace."""
FOLDER = "handover"
OUTLASTING = ("saved", "not_saved")
"""The events that count although their incarnation has been replaced. A writer saves its last step after the handover."""

_overlaps: list[bool] = []


def overlaps() -> bool:
    """Return whether another incarnation writes to this group's event log."""
    return _overlaps[0] if _overlaps else bool(os.environ.get(VARIABLE))


def log_aside(events: EventLog, name: str, share: Callable[[bytes], None] | None = None) -> None:
    """Write ``events`` to a file that the launcher and the Lighthouse do not read."""
    _overlaps[:] = [True]
    events.divert(f"{FOLDER}/{name}", share)


def hand_over(events: EventLog, name: str) -> None:
    """Leave the group's log to the successor, except for the ``OUTLASTING`` events."""
    of_group = EventLog.from_environment(name, name)

    def copy(line: bytes) -> None:
        if (event := json.loads(line))["kind"] in OUTLASTING:
            of_group.emit(**event)

    log_aside(events, name, copy)


def take_over() -> None:
    """Record that the predecessor has left."""
    _overlaps[:] = [False]
