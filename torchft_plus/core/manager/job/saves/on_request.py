"""Saves for ``torchft-plus save``, while training continues.

Each leader gets the order at another time. It sends the order's ID with its next vote, so all groups save after the same commit.
"""

from __future__ import annotations

from collections import deque

from torchft_plus.core.manager.job.services import JobServices

_NOTE = "save order"
_REMEMBERED = 64


class SavesOnRequest:
    """One rank's part in these saves. The front ends write them, in ``StepObserver.save_on_request``.

    Args:
        job: the Manager's.
        arrived: the IDs of the orders that no commit has carried yet. The leader's control thread appends to it.
    """

    def __init__(self, job: JobServices, arrived: deque[str]) -> None:
        self._job = job
        self.arrived = arrived
        self._carried: deque[str] = deque(maxlen=_REMEMBERED)
        self._handled_step = 0

    def offer(self) -> None:
        """Send the orders with the running step. Another group may have been faster."""
        for _ in range(len(self.arrived)):
            name = self.arrived.popleft()
            if name not in self._carried:
                self._job.step.notes.offer(_NOTE, name)
                self.arrived.append(name)

    def between_steps(self) -> None:
        """Save if the last commit has carried an order. Call on all ranks, after the saves that the job has asked for."""
        job = self._job
        names = job.step.notes.offered(_NOTE)
        if not names or job.status.head.step == self._handled_step:
            return
        self._handled_step = job.status.head.step
        self._carried.extend(names)
        if not job.writer.role.holds_state or job.status.is_catching_up:
            return
        # A framework's or a script's own checkpoint is of more use than an autosave, whose observer comes earlier.
        has_place = any(observer.save_on_request() for observer in reversed(job.parts.observers))
        if job.settings.group_rank == 0:
            for name in names:
                job.events.emit("save_order", id=name, commit=self._handled_step, refused=not has_place)
