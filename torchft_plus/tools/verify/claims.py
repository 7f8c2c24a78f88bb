"""What ``verify`` and a rehearsal say when they cannot vouch for the stock job's model. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from lighthouse.common import policy
from lighthouse.common.policy import Response
from lighthouse.common.reservations import Code, Reservation

ONLY_FAILURES = "To test only the recovery from failures, add --launch.compare_with_stock=false"
NO_STOCK_JOB = 'the script\'s original command is not known. Name it with --stock "COMMAND"'
LEFT_OUT = "the stock job was left out on request"


def known_differences(unaccepted: Sequence[str], reservations: Iterable[Reservation]) -> str:
    """Return the differences for which a run does not end with status 0, and how to accept them."""
    codes = [Code.read(code) for code in unaccepted]
    texts = [str(one) for one in reservations if one.code in codes] or unaccepted
    return f"{'; '.join(texts)}. See docs/reservations.md for the remedy, or {policy.how_to_accept(*codes)}"


def cause_of_halt(reason: str) -> str:
    """Return the ``reason`` of a run that has stopped for a difference, as a clause."""
    return reason.removeprefix("The run ends: ").rstrip(".")


def accepted_causes(reservations: Iterable[Reservation]) -> list[str]:
    """Return advice for a run that differs from the stock job, if it has trained a difference that its user accepts."""
    codes = {one.code for one in reservations if policy.response_to(one, ()) is Response.STOP}
    if not codes:
        return []
    names = ", ".join(sorted(codes))
    return [
        f"The cause may be {names}, which the run accepts, but that can hide other causes. {ONLY_FAILURES}."
    ]
