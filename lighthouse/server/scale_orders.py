"""Passes an operator's scale orders to the job's launcher, which asks for them every second, and returns its answers."""

from __future__ import annotations

import asyncio
import uuid

from lighthouse.history.event import Event
from lighthouse.pb import lighthouse_pb2 as pb

MOST_REPLICAS = 1_000_000
ANSWER_S = 15.0
FIRST_CONTACT_S = 4.0
"""How long an order waits if no launcher has asked this Lighthouse for orders yet."""
_MOST_OPEN = 16


class ScaleOrders:
    """The open orders of one job. Use it in the event loop only."""

    def __init__(self) -> None:
        self._orders: dict[str, int] = {}
        self._sent: set[str] = set()
        self._answers: dict[str, asyncio.Future[Event]] = {}
        self._has_launcher = False

    async def give(self, replicas: object) -> str:
        """Ask the launcher for ``replicas`` groups, and return its confirmation.

        Raises:
            ValueError: the number is invalid, or the launcher has refused or not answered.
        """
        if type(replicas) is not int or not 1 <= replicas <= MOST_REPLICAS:
            raise ValueError(f"the number of groups must be a whole number from 1 to {MOST_REPLICAS}")
        if len(self._answers) >= _MOST_OPEN:
            raise ValueError("too many scale orders are waiting for the launcher: try again later")
        name, answer = uuid.uuid4().hex, asyncio.get_running_loop().create_future()
        self._orders[name], self._answers[name] = replicas, answer
        try:
            await asyncio.wait([answer], timeout=FIRST_CONTACT_S)
            if self._has_launcher:
                await asyncio.wait([answer], timeout=ANSWER_S - FIRST_CONTACT_S)
        finally:
            was_taken = name in self._sent
            del self._orders[name], self._answers[name]
        if not answer.done():
            raise ValueError(
                "the launcher has not confirmed the order: see its output, or repeat the command"
                if was_taken
                else "no launcher is supervising this job now, so nothing was changed. Without a launcher, start"
                " groups yourself and remove them with drain"
            )
        event: Event = answer.result()
        if event.fields.get("refused"):
            raise ValueError(f"nothing was changed, because {event.text('text')}")
        return event.text("text")

    def take(self) -> list[pb.ScaleOrder]:
        """Return the unanswered orders, oldest first. They are repeated, because a reply may miss the launcher's deadline."""
        unanswered = {name: count for name, count in self._orders.items() if not self._answers[name].done()}
        self._sent, self._has_launcher = set(unanswered), True
        return [pb.ScaleOrder(id=name, replicas=count) for name, count in unanswered.items()]

    def answered(self, event: Event) -> None:
        """Receive a launcher's ``answer`` event."""
        if (answer := self._answers.get(event.text("id"))) is not None and not answer.done():
            answer.set_result(event)
