"""What a rank knows about a run whose number of groups may change (docs/scaling.md)."""

from __future__ import annotations

import logging
import os

from lighthouse.common.events import EventLog

logger = logging.getLogger(__name__)

STARTING_GROUPS_VARIABLE = "TORCHFT_PLUS_STARTING_GROUPS"
"""``launch.replicas``. It is empty unless the run file provides for another number of groups."""


def starting_groups() -> int | None:
    """Return the number of groups that a scalable run started with, or None if the run is not scalable."""
    text = os.environ.get(STARTING_GROUPS_VARIABLE, "")
    return int(text) if text.isdecimal() else None


def declare_own_share(events: EventLog, loader: str, groups: int) -> None:
    """Report to the launcher that ``loader`` leaves data unread while fewer than ``groups`` groups are running."""
    if os.environ.get("TORCHFT_PLUS_LAUNCHED"):
        events.emit("own_share", loader=loader, groups=groups)


_untracked: set[tuple[str, int]] = set()
_splits = {1}


def widest_untracked_split() -> int:
    """Return the most groups for which a sampler without a Manager has split its data."""
    return max(_splits)


def note_untracked_split(sampler: str, groups: int) -> None:
    """Record that ``sampler``, which has no Manager, splits the data for ``groups`` groups."""
    _splits.add(groups)
    if os.environ.get("TORCHFT_PLUS_LAUNCHED"):
        _untracked.add((sampler, groups))


def report_untracked_splits(events: EventLog) -> None:
    """Make the launcher refuse to scale a run with such a sampler. If the run file asks for scaling, only warn."""
    while _untracked:
        sampler, groups = _untracked.pop()
        text = f"{sampler} skips the samples of groups that are not running"
        if starting_groups() is None:
            events.emit(
                "fixed_split", reason=f"{text}: set launch.max_replicas before the run starts to accept that"
            )
        else:
            logger.warning(
                "%s", text := f"{text}: CommittedDataLoader and ConstantBatch train on all of them"
            )
            events.emit("warning", text=text)
            declare_own_share(events, sampler, groups)
