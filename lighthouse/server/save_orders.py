"""Follows an operator's orders to save, from the groups' events. Pure.

The command repeats its request until it has a result. So a Lighthouse that has restarted only gives the order again.
"""

from __future__ import annotations

import uuid
from collections import OrderedDict
from dataclasses import dataclass

from lighthouse.common.ownership import OWN_FOLDER
from lighthouse.history.event import Event
from lighthouse.history.step_unit import StepUnit

ATTEMPTS = 3
_COMMITS = 3
"""An attempt has failed if nobody writes after so many commits. By then another group has taken over what it can."""
_EVENTS_S = 5.0
"""The wait for events that are still on their way, before an attempt counts as failed."""
_MOST_OPEN = 16
_NO_PLACE = (
    "the run has no place to save: turn off TorchTitan's load_only, or give a script a checkpoint folder or"
    " fault_tolerance.autosave"
)


@dataclass(frozen=True, slots=True)
class Answer:
    """The state of an order."""

    text: str
    is_open: bool = False
    has_failed: bool = False
    is_writing: bool = False
    to_send: str = ""
    """The ID of a new attempt, which all groups must get."""


@dataclass(slots=True)
class _Order:
    attempts: int = 0
    attempt_id: str = ""
    commit: int | None = None
    """The commit after which the groups have begun the current attempt."""
    has_place: bool = False
    """Whether any of them knows where to save. A script that has just restarted may not."""
    saved: Event | None = None
    """The best save since the order was given."""
    writing: Event | None = None
    """The newest event "saving", until that write has ended."""
    failure: str = ""
    active_step: int = 0
    active_s: float = 0.0
    """The run's step and the time of the last news."""

    def add(self, event: Event) -> bool:
        """Process an event, and return whether it concerns this order."""
        match event.kind:
            case "save_order" if event.text("id") == self.attempt_id:
                self.commit = event.integer("commit") if self.commit is None else self.commit
                self.has_place |= not event.fields.get("refused")
            case "saving":
                self.writing = event
            case "saved":
                self._write_ended(event)
                self.saved = max(filter(None, (self.saved, event)), key=self._merit)
            case "not_saved":
                self._write_ended(event)
                self.failure = event.text("text")
            case "start" | "lost" | "exit" if self.writer and event.subject == self.writer:
                self.writing = None
                self.failure = f"{event.subject} was lost while it wrote the checkpoint"
            case _:
                return False
        return True

    def _write_ended(self, event: Event) -> None:
        """An earlier write in the background may end while a later one runs."""
        if self.writing is not None and event.integer("commit") >= self.writing.integer("commit"):
            self.writing = None

    @property
    def writer(self) -> str:
        """The group that is writing a checkpoint, if any."""
        return "" if self.writing is None else self.writing.replica_id

    def _merit(self, saved: Event) -> tuple[bool, int]:
        return self._is_new(saved) and _is_resumable(saved), saved.integer("commit")

    def _is_new(self, saved: Event) -> bool:
        return self.commit is not None and saved.integer("commit") >= self.commit

    @property
    def result(self) -> Event | None:
        """The save that has the attempt's step, or a later one."""
        return self.saved if self.saved is not None and self._is_new(self.saved) else None


def _is_resumable(saved: Event) -> bool:
    return bool(saved.fields.get("resumable", True))


class SaveOrders:
    """The recent orders of one job."""

    def __init__(self) -> None:
        self._orders: OrderedDict[str, _Order] = OrderedDict()

    def knows(self, name: str) -> bool:
        """Return whether ``ask`` has had this order."""
        return name in self._orders

    def add(self, event: Event, step: int) -> None:
        """Process an event. ``step`` is the run's last commit."""
        for order in self._orders.values():
            if order.add(event):
                order.active_step = step
                order.active_s = event.time

    def ask(self, name: str, step: int, unit: StepUnit, is_over: bool, now_s: float) -> Answer:
        """Return the state of the order ``name``, which may be new. ``now_s`` is the Unix time."""
        order = self._orders.setdefault(name, _Order())
        self._orders.move_to_end(name)
        if len(self._orders) > _MOST_OPEN:
            self._orders.popitem(last=False)

        is_quiet = not order.writer and now_s - order.active_s >= _EVENTS_S
        has_ended = is_over or (is_quiet and abs(step - order.active_step) >= _COMMITS)
        if (saved := order.result) is not None and (has_ended or _is_resumable(saved)):
            place = f" in {saved.text('path')}" if saved.text("path") else ""
            caveat = "" if _is_resumable(saved) else ", but training cannot resume from it"
            if f"/{OWN_FOLDER}/left-" in saved.text("path"):
                caveat += ", until the script's next checkpoint or its end"
            return Answer(f"{unit.name(saved.integer('commit'))} is saved{place}{caveat}")
        if is_quiet and order.commit is not None and not order.has_place:
            return Answer(_NO_PLACE, has_failed=True)
        if is_over:
            return Answer("the run has ended: torchft-plus report names its last checkpoint", has_failed=True)
        failure = order.failure or "no group has written a checkpoint"
        if has_ended and order.attempts >= ATTEMPTS:
            return Answer(f"{ATTEMPTS} attempts have failed: {failure}", has_failed=True)

        to_send = ""
        if has_ended or not order.attempts:
            to_send = uuid.uuid4().hex
            order = _Order(
                order.attempts + 1, to_send, failure=order.failure, active_step=step, active_s=now_s
            )
            self._orders[name] = order
        return Answer(_describe(order, unit), is_open=True, is_writing=bool(order.writer), to_send=to_send)


def _describe(order: _Order, unit: StepUnit) -> str:
    if order.writer:
        return f"{order.writer} is writing a checkpoint"
    if order.failure:
        return f"trying again, because {order.failure}"
    return f"waiting for the next {'sync' if unit.is_sync else 'step'}"
