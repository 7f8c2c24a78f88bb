"""Passes an operator's scale orders, drains and requests for stacks to the job's launcher, which asks every second."""

from __future__ import annotations

import asyncio
import math
import time
import uuid

from lighthouse.history.event import Event
from lighthouse.pb import lighthouse_pb2 as pb

MOST_REPLICAS = 1_000_000
ANSWER_S = 15.0
"""The wait for the launcher to confirm an order."""
FIRST_CONTACT_S = 4.0
"""How long an order waits if no launcher has asked this Lighthouse for orders yet."""
_MOST_OPEN = 16


class ScaleOrders:
    """The open orders of one job. Use it in the event loop only."""

    def __init__(self) -> None:
        self._orders: dict[str, pb.ScaleOrder] = {}
        self._sent: set[str] = set()
        self._answers: dict[str, asyncio.Future[Event]] = {}
        self._has_launcher = False
        self._asked_s = -math.inf

    async def give(self, replicas: object) -> str:
        """Ask the launcher for ``replicas`` groups, and return its confirmation.

        Raises:
            ValueError: the number is invalid, or the launcher has refused or not answered.
        """
        if type(replicas) is not int or not 1 <= replicas <= MOST_REPLICAS:
            raise ValueError(f"the number of groups must be a whole number from 1 to {MOST_REPLICAS}")
        event = await self._ask(
            pb.ScaleOrder(replicas=replicas),
            "so nothing was changed. Without a launcher, start groups yourself and remove them with drain",
        )
        if event.fields.get("refused"):
            raise ValueError(f"nothing was changed, because {event.text('text')}")
        return event.text("text")

    async def ask_for_stacks(self) -> str:
        """Ask the launcher for the stacks of all ranks, and return them as text. Raises ValueError if it cannot."""
        event = await self._ask(
            pb.ScaleOrder(stacks=True),
            "and only a launcher collects stacks. Without one, run py-spy dump --pid PID on a rank's host",
        )
        if event.fields.get("refused"):
            raise ValueError("the job's launcher is too old to collect stacks: upgrade it")
        return event.text("text")

    async def ask_for_successor(self, replica_id: str) -> str | None:
        """Ask the launcher to move a group to spare hosts. Return its confirmation, or None if it has not agreed."""
        if time.monotonic() - self._asked_s > FIRST_CONTACT_S:
            return None
        try:
            event = await self._ask(pb.ScaleOrder(drain=replica_id), "", FIRST_CONTACT_S)
        except ValueError:
            return None
        return None if event.fields.get("refused") else event.text("text")

    async def _ask(self, order: pb.ScaleOrder, without_launcher: str, limit_s: float | None = None) -> Event:
        if len(self._answers) >= _MOST_OPEN:
            raise ValueError("too many orders are waiting for the launcher: try again later")
        name = uuid.uuid4().hex
        answer = asyncio.get_running_loop().create_future()
        order.id = name
        self._orders[name] = order
        self._answers[name] = answer
        try:
            await asyncio.wait([answer], timeout=FIRST_CONTACT_S)
            if self._has_launcher:
                await asyncio.wait([answer], timeout=(limit_s or ANSWER_S) - FIRST_CONTACT_S)
        finally:
            was_taken = name in self._sent
            del self._orders[name], self._answers[name]
        if not answer.done():
            raise ValueError(
                "the launcher has not confirmed the order: see its output, or repeat the command"
                if was_taken
                else f"no launcher is supervising this job now, {without_launcher}"
            )
        return answer.result()

    def take(self) -> list[pb.ScaleOrder]:
        """Return the unanswered orders, oldest first. They are repeated, because a reply may miss the launcher's deadline."""
        unanswered = {name: order for name, order in self._orders.items() if not self._answers[name].done()}
        self._sent = set(unanswered)
        self._has_launcher = True
        self._asked_s = time.monotonic()
        return list(unanswered.values())

    def answered(self, event: Event) -> None:
        """Receive a launcher's ``answer`` event."""
        answer = self._answers.get(event.text("id"))
        if answer is not None and not answer.done():
            answer.set_result(event)
