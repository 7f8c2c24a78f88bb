"""Routes the ranks' reports to the step core, and writes the core's events to the log."""

from __future__ import annotations

import logging

from torchft_plus.manager.core.effects import Effect, Emit
from torchft_plus.manager.core.step_core import StepCore
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)

_LOGGED = ("quorum", "fault", "revoked", "refused", "catching_up", "in_sync", "away", "top_up", "fatal")


def give_report(core: StepCore, rank: int, frame: pb.RankFrame, now_ms: int) -> list[Effect]:
    """Pass a report from group rank ``rank`` to the core, and return the effects."""
    match frame.WhichOneof("body"):
        case "posted":
            return core.rank_posted(rank, frame.posted, now_ms)
        case "waiting":
            return core.rank_waiting(rank, frame.waiting, now_ms)
        case "done":
            return core.rank_done(rank, frame.done, now_ms)
        case "configured":
            return core.rank_configured(rank, frame.configured)
        case "boundary":
            return core.rank_boundary(rank, frame.boundary)
        case "recovery":
            return core.rank_recovery(rank, frame.recovery)
        case "busy":
            return core.rank_busy(rank, frame.busy, now_ms)
        case "poll":
            return core.rank_poll(rank, frame.poll, now_ms)
        case "fetch_failed":
            return core.rank_fetch_failed(rank, frame.fetch_failed)
        case _:
            return []


def log_event(effect: Emit) -> None:
    """Write an event of the core to the log, if it is of interest to users."""
    if effect.kind in _LOGGED:
        logger.info("%s: %s", effect.kind, ", ".join(f"{k}={v}" for k, v in effect.fields.items()))
    elif effect.kind == "nonfinite":
        logger.warning(
            "the gradients of step %d were not finite here: the batch is lost", effect.fields["step"]
        )
    elif effect.kind == "warning":
        logger.warning("%s", effect.fields["text"])
