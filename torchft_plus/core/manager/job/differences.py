"""Applies the policy of ``lighthouse.common.policy`` to the differences from the stock job that one rank finds."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import NamedTuple

from lighthouse.common import policy
from lighthouse.common.policy import Choice, Response
from lighthouse.common.reservations import Reservation, warning_fields
from torchft_plus.core.config.options import Options
from torchft_plus.pb import peer_pb2 as pb

_HALTING = (Response.STOP, Response.KEEP_OUT)
_MAX_REASON = 2_000
"""The characters of a message that a control block carries."""


class _Found(NamedTuple):
    reservation: Reservation
    text: str
    is_trained: bool
    may_keep_out: bool


class Differences:
    """The one place to which a rank reports a reservation. Any thread may call it.

    A difference that must not be trained becomes a *halt*, which travels with this rank's next report of a step. No group
    commits that step (rule M34).

    Args:
        options: the Manager's.
        emit: logs an event.
        halt: makes each further step of this rank carry a halt.
    """

    def __init__(self, options: Options, emit: Callable[..., None], halt: Callable[[pb.Halt], None]) -> None:
        self._options = options
        self._emit = emit
        self._halt = halt
        self._lock = threading.RLock()
        self.accepted = options.accepted()
        """The codes that the user accepts. Those that the loop's batch asks for are added by ``training_begins``."""
        self._held: list[_Found] | None = []
        """What was found before ``training_begins``, and may yet be accepted. None afterwards."""
        self._has_halted = False

    def report(
        self, reservation: Reservation, text: str, is_trained: bool = False, may_keep_out: bool = True
    ) -> None:
        """Report what this rank has found. Call it before ``finish_step`` of the first step that it would change.

        Args:
            reservation: what the verdict says if the difference is trained.
            text: the cause and the remedy.
            is_trained: whether a committed step has the difference already.
            may_keep_out: False if the others cannot finish without this group.
        """
        found = _Found(reservation, text, is_trained, may_keep_out)
        with self._lock:
            if self._held is not None and policy.response_to(reservation, self.accepted) in _HALTING:
                self._held.append(found)
            else:
                self._respond(found)

    def training_begins(self, batch: pb.BatchPolicy, is_windowed: bool) -> None:
        """Accept what the loop asks for, and respond to what was found so far. Call once, before the first step."""
        with self._lock:
            self.accepted = self._options.accepted(*_choices(batch, is_windowed))
            held = self._held or []
            self._held = None
            for found in held:
                self._respond(found)

    def _respond(self, found: _Found) -> None:
        code = found.reservation.code
        response = policy.response_to(found.reservation, self.accepted)
        halts = response in _HALTING
        if found.is_trained or not halts:
            self._emit("warning", **warning_fields(found.text, found.reservation))
        if halts and not self._has_halted:
            self._has_halted = True
            reason = policy.refusal(code, found.text[:_MAX_REASON])
            keeps_out = response is Response.KEEP_OUT and found.may_keep_out and not found.is_trained
            self._halt(pb.Halt(code=code, reason=reason, keeps_out=keeps_out, is_trained=found.is_trained))


def _choices(batch: pb.BatchPolicy, is_windowed: bool) -> Iterator[Choice]:
    """Yield what a loop with this batch asks for. No front end has an elastic batch unless the user has chosen one."""
    if is_windowed:
        yield Choice.WINDOWS
    elif not batch.shards:
        yield Choice.ELASTIC
    elif batch.max_micro_batches or not (batch.top_up or batch.wait):
        yield Choice.SHORT_STEPS
