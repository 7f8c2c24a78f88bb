"""Sends process exits and the launcher's events to the Lighthouse and collects scale orders, on a separate thread."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable

from lighthouse.calls import (
    LighthouseRefused,
    LighthouseUnreachable,
    exchange_events,
    give_order,
    report_exit,
)
from lighthouse.common.messages import Process
from lighthouse.common.security import Security
from lighthouse.history.event import Event, line_of
from lighthouse.pb import lighthouse_pb2 as pb
from torchft_plus.core.launch import deadlines

logger = logging.getLogger(__name__)

_BACKOFF_S = 0.05
_LONGEST_ATTEMPT_S = 8 * deadlines.LIGHTHOUSE_CALL_S
_POLL_S = 1.0
"""The longest time between two requests for orders."""
_KEPT_EVENTS = 4_000
_KEPT_EXITS = 256


class LighthouseReporter:
    """Delivers exit reports in order, and retries until the Lighthouse has accepted them.

    Reports are kept while the Lighthouse is down, because after a restart it must know which members of its last quorum are
    certainly gone (rules L5 and R2). Events are for its dashboard and its barrier service, and have lower priority.

    Args:
        address: returns the Lighthouse's current address, or an empty string while it has none.
        job_id: the job.
        security: the credentials for the Lighthouse.
    """

    def __init__(self, address: Callable[[], str], job_id: str, security: Security | None = None) -> None:
        self._security = security
        self._address = address
        self._job_id = job_id
        self._exits: deque[Process] = deque()
        self._reported: deque[Process] = deque(maxlen=_KEPT_EXITS)
        self._has_job = True
        """False if the Lighthouse may not know the job yet, and would then ignore a report."""
        self._events: deque[Event] = deque(maxlen=_KEPT_EVENTS)
        self._lasting: dict[str, Event] = {}
        """The events that describe the run. They are resent with every batch, since the Lighthouse may have restarted."""
        self._own_orders: deque[tuple[str, str]] = deque()
        self._orders: deque[pb.ScaleOrder] = deque()
        self._known_orders: set[str] = set()
        """The ids in the last reply. The Lighthouse repeats an order until it has the answer."""
        self._pending = threading.Event()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._deliver_all, name="lighthouse-reporter", daemon=True)
        self._thread.start()

    def report(self, process: Process) -> None:
        """Report that ``process`` will never act again. Returns at once."""
        self._exits.append(process)
        self._reported.append(process)
        self._pending.set()

    def repeat_exits(self) -> None:
        """Report the exits so far again, to a Lighthouse that has restarted without its store. Returns at once."""
        self._has_job = False
        self._exits.extend(reversed(self._reported))
        self._pending.set()

    def give(self, order: str, replica_id: str) -> None:
        """Have the Lighthouse give an order to the groups. Returns at once."""
        self._own_orders.append((order, replica_id))
        self._pending.set()

    def forward(self, event: Event) -> None:
        """Forward one of the launcher's events. Returns at once."""
        if event.kind in ("run", "scale", "groups_ended"):
            self._lasting = self._lasting | {event.kind: event}
        self._events.append(event)
        self._pending.set()

    def take_orders(self) -> list[pb.ScaleOrder]:
        """Return the orders that have arrived since the last call. Each must be answered by an ``answer`` event."""
        return [self._orders.popleft() for _ in range(len(self._orders))]

    def close(self) -> None:
        """Make a last delivery attempt, drop what remains, and stop the thread."""
        self._closing.set()
        self._pending.set()
        self._thread.join(timeout=deadlines.CLEAN_UP_S)

    def _deliver_all(self) -> None:
        limit_s = deadlines.LIGHTHOUSE_CALL_S
        while True:
            self._pending.wait(_POLL_S)
            self._pending.clear()
            is_last = self._closing.is_set()
            try:
                self._deliver(self._address(), deadlines.LIGHTHOUSE_CALL_S if is_last else limit_s)
                limit_s = deadlines.LIGHTHOUSE_CALL_S
            except LighthouseUnreachable:
                limit_s = min(2 * limit_s, _LONGEST_ATTEMPT_S)
            if is_last:
                return
            if self._exits or self._events or self._own_orders:
                self._closing.wait(_BACKOFF_S)
                self._pending.set()

    def _deliver(self, address: str, limit_s: float) -> None:
        while address and self._exits:
            try:
                if not self._has_job:
                    exchange_events(address, self._job_id, [], timeout_s=limit_s, security=self._security)
                    self._has_job = True
                report_exit(
                    address,
                    self._job_id,
                    self._exits[0],
                    timeout_s=limit_s,
                    security=self._security,
                    wait=False,
                )
            except (ValueError, LighthouseRefused) as error:
                logger.error("The Lighthouse refused the report of the exit of %s: %s", self._exits[0], error)
            self._exits.popleft()
        while address and self._own_orders:
            try:
                give_order(address, self._job_id, *self._own_orders[0], security=self._security)
            except (ValueError, LighthouseRefused) as error:
                logger.error("The Lighthouse refused the launcher's order: %s", error)
            self._own_orders.popleft()
        if address and (self._events or self._lasting):
            events = [self._events.popleft() for _ in range(len(self._events))]
            lasting = self._lasting.values()
            lines = [
                line_of(event) for event in (*lasting, *(queued for queued in events if queued.kind != "run"))
            ]
            try:
                orders = exchange_events(
                    address, self._job_id, lines, timeout_s=limit_s, security=self._security
                )
            except LighthouseUnreachable:
                self._events.extendleft(reversed(events))
                raise
            except (ValueError, LighthouseRefused) as error:
                logger.debug("The Lighthouse refused the launcher's events: %s", error)
            else:
                self._orders += [order for order in orders if order.id not in self._known_orders]
                self._known_orders = {order.id for order in orders}
