"""Keeps a restarted group from training again while another writes the job's output (rule L13). Pure.

A *finisher* has left the quorum after its last step, but its script still runs. Its state is not lost, although it
serves it to nobody. A group that trained the last steps again would write the same files at the same time.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from lighthouse.common.deadlines import storage as deadlines
from lighthouse.common.messages import Process
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.barrier_service import MIN_ABSENCE_MS


@dataclass(frozen=True, slots=True)
class _Finisher:
    process: Process
    step: int
    first_heard_ms: int
    alive_until_ms: int
    """From then on it counts as gone, unless it reports again."""


class Finishers:
    """The finishers of one job. Nothing is stored: after a restart of the Lighthouse, their next reports restore it."""

    def __init__(self, timeouts: Timeouts) -> None:
        self._silence_ms = deadlines.SILENCES * max(timeouts.timeout_ms, MIN_ABSENCE_MS)
        self._absence_ms = max(timeouts.heartbeat_timeout_ms, MIN_ABSENCE_MS)
        self._groups: dict[str, _Finisher] = {}

    def heard(self, process: Process, step: int, now_ms: int) -> None:
        """Record the report of a finisher that holds ``step``."""
        earlier = self._groups.get(process.replica_id)
        first_ms = earlier.first_heard_ms if earlier is not None and earlier.process == process else now_ms
        self._groups[process.replica_id] = _Finisher(process, step, first_ms, now_ms + self._silence_ms)

    def disconnected(self, process: Process, now_ms: int) -> None:
        """Record that a finisher's stream has ended. It has a short time to reconnect."""
        if (finisher := self._find(process)) is not None:
            until_ms = min(finisher.alive_until_ms, now_ms + self._absence_ms)
            self._groups[process.replica_id] = replace(finisher, alive_until_ms=until_ms)

    def exited(self, process: Process) -> None:
        """Forget a process that is dead. An empty incarnation matches any."""
        if self._find(process) is not None:
            del self._groups[process.replica_id]

    def awaited(self, asking: Mapping[str, int], highest_step: int, now_ms: int) -> dict[str, int]:
        """Return the groups whose scripts must end before a total loss, each with the time at which that wait ends.

        A finisher is not awaited if another process of its group asks, as in a job that has been launched again.

        Args:
            asking: the groups that ask for a quorum, each with the step of the state that it has.
            highest_step: the newest step of the run, as far as the Lighthouse knows.
            now_ms: the current running time.
        """
        if not asking:
            return {}
        least_step = max(highest_step, max(asking.values()) + 1)
        awaited: dict[str, int] = {}
        for name, finisher in self._groups.items():
            until_ms = min(finisher.alive_until_ms, finisher.first_heard_ms + deadlines.FINISHERS.ms)
            if finisher.step >= least_step and name not in asking and now_ms < until_ms:
                awaited[name] = until_ms
        return awaited

    def _find(self, process: Process) -> _Finisher | None:
        finisher = self._groups.get(process.replica_id)
        matches = finisher is not None and process.incarnation in ("", finisher.process.incarnation)
        return finisher if matches else None
