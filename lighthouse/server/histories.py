"""Builds run histories from the events that members and launchers send. No quorum decision depends on them."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
import math
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from lighthouse.common import wire
from lighthouse.common.messages import Process
from lighthouse.history.clocks import ClockOffset
from lighthouse.history.event import Event, parse_event
from lighthouse.history.faults import crash_message
from lighthouse.history.run import MOST_GROUPS, RunHistory
from lighthouse.server.save_orders import SaveOrders
from lighthouse.server.scale_orders import ScaleOrders
from lighthouse.server.traces import Traces

logger = logging.getLogger(__name__)

HOLD_S = 0.45
"""Events are held this long so that they can be ordered. Senders flush every 0.2 s."""
FOLD_EVERY_S = 0.1
MOST_WAITING = 100_000
MOST_REPLACED = 1_000
"""How many replaced processes are remembered by name, so that their late events are not taken for a new sender's."""
FOLDED_AT_ONCE = 100
"""About two milliseconds of work, after which the event loop gets control back."""


@dataclass(slots=True)
class _Sender:
    clock: ClockOffset = field(default_factory=ClockOffset)
    next_line: int = 0
    latest: dict[int, tuple[float, float]] = field(default_factory=dict[int, tuple[float, float]])
    """The time of each rank's newest event, by the sender's clock and by ours."""

    def local_time(self, event: Event) -> float:
        """Return the event's time by this host's clock. A better estimate of the offset never reorders a rank's events."""
        local_s = min(event.time + self.clock.offset_s, time.time())
        sent_s, before_s = self.latest.get(event.group_rank, (-math.inf, -math.inf))
        if event.time >= sent_s:
            local_s = max(local_s, before_s)
            self.latest[event.group_rank] = event.time, local_s
        return local_s


class JobHistory:
    """Orders one job's events by this host's clock, and adds them to the run's history."""

    def __init__(self) -> None:
        self.run = RunHistory()
        # The orders for the launcher. They are kept here because their answers arrive among its events.
        self.scale_orders = ScaleOrders()
        self.save_orders = SaveOrders()
        # The groups that the current launcher does not start again.
        self.ended_groups: Sequence[str] = ()
        # A heap of the held events, by time and then by order of arrival.
        self._waiting: list[tuple[float, int, Event]] = []
        self._numbers = itertools.count()
        # The launcher (None) and the processes that have not been replaced, least recently heard first.
        self._senders: OrderedDict[Process | None, _Sender] = OrderedDict()
        # The latest processes whose successors have started. None of them is in ``_senders`` or ``_newest``.
        self._replaced: OrderedDict[Process, None] = OrderedDict()
        # The sender of each group's last event "start". A replaced process may still report its exit later.
        self._newest: dict[str, Process] = {}

    def decided(self, kind: str, fields: dict[str, Any]) -> None:
        """Add one of the Lighthouse's own events."""
        self._hold(Event("lighthouse", 0, time.time(), kind, "lighthouse", fields))

    def begin_run(self) -> None:
        """Forget the earlier run, unless a launcher has already announced the new one."""
        if self.run.description is None or self.run.record.step or self.run.end() is not None:
            self.run = RunHistory()
            self._waiting.clear()

    def received(self, process: Process | None, events: wire.Events) -> None:
        """Add a batch from a group's leader, or from a launcher if ``process`` is None."""
        if process is not None and not process.incarnation:
            process = self._newest.get(process.replica_id, process)
        if process is not None and process in self._replaced:
            for event in _parse(process.replica_id, events.lines):
                if event.kind == "crashed":
                    logger.warning("%s", wire.shorten(crash_message(event)))
            return
        sender = self._note_sender(process)
        sender.clock.add(events.sent_s, time.time())
        if process is not None:
            self.run.record.unseen_events += max(0, events.first_line - sender.next_line)
            sender.next_line = max(sender.next_line, events.first_line + len(events.lines))
        for event in _parse("launcher" if process is None else process.replica_id, events.lines):
            if process is not None and event.kind == "start":
                self._started(process)
            elif event.kind == "crashed":
                logger.warning("%s", wire.shorten(crash_message(event)))
            elif process is None and event.kind == "answer":
                self.scale_orders.answered(event)
            elif process is None and event.kind == "groups_ended":
                self.ended_groups = event.texts("groups")
            if event.kind == "run":
                self._describe(event)
            elif process is None or self._newest.get(process.replica_id, process) == process:
                self._hold(replace(event, time=sender.local_time(event)))

    def _note_sender(self, process: Process | None) -> _Sender:
        """Return the state of a sender, and mark it as the one heard last. The oldest of too many is forgotten."""
        sender = self._senders.pop(process, None) or _Sender()
        self._senders[process] = sender
        if len(self._senders) > 2 * MOST_GROUPS:
            forgotten, _ = self._senders.popitem(last=False)
            if forgotten is not None and self._newest.get(forgotten.replica_id) == forgotten:
                del self._newest[forgotten.replica_id]
        return sender

    def received_again(self, process: Process, events: wire.Events) -> None:
        """Add the lines of a repeated batch that are newer than all that ``process`` has delivered."""
        sender = self._senders.get(process)
        known = max(0, sender.next_line - events.first_line) if sender else 0
        if lines := events.lines[known:]:
            self.received(process, replace(events, first_line=events.first_line + known, lines=lines))

    def fold(self) -> bool:
        """Add a batch of the events that are due to the history. Return True if more may be due."""
        return self._fold_until(time.time() - HOLD_S)

    def fold_all(self) -> None:
        """Add all held events to the history. Call it when no earlier ones can arrive."""
        while self._fold_until(math.inf):
            pass

    def _fold_until(self, until_s: float) -> bool:
        for _ in range(FOLDED_AT_ONCE):
            if not self._waiting:
                return False
            time_s, _, event = self._waiting[0]
            if time_s > until_s:
                return False
            heapq.heappop(self._waiting)
            try:
                self.run.add(event)
                self.save_orders.add(event, self.run.record.step)
            except (ArithmeticError, LookupError, TypeError, ValueError) as error:
                logger.debug("ignoring an invalid %r event from %s: %r", event.kind, event.replica_id, error)
                self.run.record.unseen_events += 1
        return True

    def _started(self, process: Process) -> None:
        """Make ``process`` its group's sender, and drop what was kept for each rank of its predecessor."""
        predecessor = self._newest.get(process.replica_id, process)
        self._newest[process.replica_id] = process
        if predecessor != process:
            self._senders.pop(predecessor, None)
            self._replaced[predecessor] = None
            if len(self._replaced) > MOST_REPLACED:
                self._replaced.popitem(last=False)

    def _describe(self, event: Event) -> None:
        """Start a new history for a launcher's first ``run`` event, unless it has adopted the run.

        The launcher repeats that event with every batch.
        """
        known = self.run.description
        if event.replica_id != "launcher" or (known is not None and known.time == event.time):
            return
        self.ended_groups = ()
        if not event.fields.get("adopted") and (known is not None or self.run.end() is not None):
            self.run = RunHistory()
        self.run.add(event)

    def _hold(self, event: Event) -> None:
        if len(self._waiting) < MOST_WAITING:
            heapq.heappush(self._waiting, (event.time, next(self._numbers), event))
        else:
            self.run.record.unseen_events += 1


async def fold_forever(histories: Callable[[], Mapping[str, JobHistory]], traces: Traces) -> None:
    """Add each job's events to its history as they become due, and send a trace of each recovery."""
    try:
        while True:
            is_behind = False
            for job_id, history in histories().items():
                is_behind |= history.fold()
                healed = history.run.record.absences.healed
                while healed:
                    traces.send(job_id, healed.popleft())
            await asyncio.sleep(0.001 if is_behind else FOLD_EVERY_S)
    finally:
        traces.close()


def _parse(name: str, lines: Iterable[tuple[int, bytes]]) -> Iterable[Event]:
    return filter(None, (parse_event(name, group_rank, line) for group_rank, line in lines))
