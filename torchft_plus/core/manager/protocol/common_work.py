"""Work that the groups do together between two commits, such as a validation (rule M31). Pure.

A group tells the others how long such work has taken it. That is their only way to tell a slower group from a hung one.
"""

from __future__ import annotations

from dataclasses import dataclass

from lighthouse.common.deadlines import SLOWEST_GROUP
from torchft_plus.pb import peer_pb2 as pb

UNNAMED = ""
"""The name of whatever a group does outside ``Manager.busy``. Other work has the name of its activity."""


@dataclass(frozen=True, slots=True)
class _Running:
    name: str
    since_ms: int


class CommonWork:
    """The durations of this group's work in one step, and those that the other groups have reported."""

    def __init__(self, step: int) -> None:
        self.step = step
        self._running: _Running | None = None
        # By name, the longest duration of this group's work that was long enough to report.
        self._own_ms: dict[str, int] = {}
        # By name, the longest duration that another group has reported.
        self._others_ms: dict[str, int] = {}
        # The quorum in which each entry of ``_own_ms`` was last reported. It is reported again in the next quorum,
        # because a frame may be lost when its quorum ends.
        self._reported_in: dict[str, int] = {}

    @property
    def running(self) -> str | None:
        """The name of this group's present work, or None if it has none."""
        return None if self._running is None else self._running.name

    def change_to(self, name: str | None, now_ms: int, least_ms: float) -> None:
        """End the running work and begin ``name``. The former is reported if it has taken at least ``least_ms``."""
        if (ended := self._running) is not None:
            took_ms = now_ms - ended.since_ms
            if took_ms >= max(least_ms, self._own_ms.get(ended.name, 0)):
                self._own_ms[ended.name] = took_ms
                self._reported_in.pop(ended.name, None)
        self._running = None if name is None else _Running(name, now_ms)

    def take_reports(self, quorum_id: int) -> list[pb.PeerMoving]:
        """Return what the members of this quorum have not been told yet."""
        names = [name for name in self._own_ms if self._reported_in.get(name) != quorum_id]
        self._reported_in |= dict.fromkeys(names, quorum_id)
        return [pb.PeerMoving(step=self.step, work=name, work_ms=self._own_ms[name]) for name in names]

    def hear(self, report: pb.PeerMoving) -> None:
        """Record another group's report."""
        self._others_ms[report.work] = max(report.work_ms, self._others_ms.get(report.work, 0))

    def is_in_time(self, now_ms: int) -> bool:
        """Return whether another group has done the running work too, and this one may merely be slower."""
        if (running := self._running) is None:
            return False
        return now_ms - running.since_ms < SLOWEST_GROUP * self._others_ms.get(running.name, 0)
