"""Writes the step core's events to the Python log as readable messages."""

from __future__ import annotations

import logging

from lighthouse.core.ids import quorum_number
from torchft_plus.core.manager.protocol.effects import Emit
from torchft_plus.core.manager.protocol.short_lists import first_few

logger = logging.getLogger(__name__)

_MAX_NAMES = 8
_MESSAGES = {
    "quorum": (logging.INFO, "joined quorum {quorum} at step {base_step} with members {names} ({reason})"),
    "fault": (logging.INFO, "quorum {quorum} failed: {reason}"),
    "revoked": (logging.INFO, "the Lighthouse ends quorum {quorum} {when}: {reason}"),
    "refused": (logging.INFO, "step {step} was not committed by this group: {reason}"),
    "catching_up": (
        logging.INFO,
        "catching up: fetching the state of step {base_step} from the other groups",
    ),
    "in_sync": (logging.INFO, "in sync with the other groups at step {step}"),
    "away": (
        logging.INFO,
        "left the quorum after step {step} while {activity}; this group will catch up afterwards",
    ),
    "overdue": (logging.WARNING, "{reason}"),
    "resumed": (logging.INFO, "making progress again after {seconds:.0f} s"),
    "top_up": (logging.INFO, "computing the missing micro-batches {shards} in step {step}"),
    "fatal": (logging.INFO, "this group cannot continue: {reason}"),
    "nonfinite": (logging.WARNING, "{text}"),
    "spike": (logging.WARNING, "{text}"),
    "warning": (logging.WARNING, "{text}"),
}


def log_event(event: Emit) -> None:
    """Log an event of the core, if it is of interest to users."""
    if event.kind not in _MESSAGES:
        return
    level, template = _MESSAGES[event.kind]
    members: list[str] = event.fields.get("members", [])
    message = template.format(
        **event.fields,
        quorum=quorum_number(event.fields.get("quorum_id", 0)),
        names=first_few(members, _MAX_NAMES),
        when="now" if event.fields.get("now") else "after this step",
    )
    logger.log(level, "%s", message)
