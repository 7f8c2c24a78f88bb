"""Keeps a restarted group from training again while another writes the job's output (rule L13). Pure.

A *finishing group* has left the quorum after its last step, but its script still runs. Its state is not lost, although it
serves it to nobody. A group that trained the last steps again would write the same files at the same time.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from lighthouse.common.deadlines import FINISHING_GROUPS_MS, SILENCES
from lighthouse.common.messages import Process
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.barrier_service import MIN_ABSENCE_MS


@dataclass(frozen=True, slots=True)
class _FinishingGroup:
    process: Process
    step: int
    first_heard_ms: int
    alive_until_ms: int
    """From then on it counts as gone, unless it reports again."""


class FinishingGroups:
    """The finishing groups of one job. Nothing is stored: after a restart of the Lighthouse, their next reports restore it."""

    def __init__(self, timeouts: Timeouts) -> None:
        self._silence_ms = SILENCES * max(timeouts.timeout_ms, MIN_ABSENCE_MS)
        self._absence_ms = max(timeouts.heartbeat_timeout_ms, MIN_ABSENCE_MS)
        self._groups: dict[str, _FinishingGroup] = {}

    def heard(self, process: Process, step: int, now_ms: int) -> None:
        """Record the report of a finishing group that holds ``step``."""
        earlier = self._groups.get(process.replica_id)
        first_ms = earlier.first_heard_ms if earlier is not None and earlier.process == process else now_ms
        self._groups[process.replica_id] = _FinishingGroup(process, step, first_ms, now_ms + self._silence_ms)

    def disconnected(self, process: Process, now_ms: int) -> None:
        """Record that a finishing group's stream has ended. It has a short time to reconnect."""
        if (finishing_group := self._find(process)) is not None:
            until_ms = min(finishing_group.alive_until_ms, now_ms + self._absence_ms)
            self._groups[process.replica_id] = replace(finishing_group, alive_until_ms=until_ms)

    def exited(self, process: Process) -> None:
        """Forget a process that is dead. An empty incarnation matches any."""
        if self._find(process) is not None:
            del self._groups[process.replica_id]

    def awaited(self, asking: Mapping[str, int], highest_step: int, now_ms: int) -> dict[str, int]:
        """Return the groups whose scripts must end before a total loss, each with the time at which that wait ends.

        A finishing group is not awaited if another process of its group asks, as in a job that has been launched again.

        Args:
            asking: the groups that ask for a quorum, each with the step of the state that it has.
            highest_step: the newest step of the run, as far as the Lighthouse knows.
            now_ms: the current running time.
        """
        if not asking:
            return {}
        least_step = max(highest_step, max(asking.values()) + 1)
        awaited: dict[str, int] = {}
        for name, finishing_group in self._groups.items():
            until_ms = min(
                finishing_group.alive_until_ms, finishing_group.first_heard_ms + FINISHING_GROUPS_MS
            )
            if finishing_group.step >= least_step and name not in asking and now_ms < until_ms:
                awaited[name] = until_ms
        return awaited

    def _find(self, process: Process) -> _FinishingGroup | None:
        finishing_group = self._groups.get(process.replica_id)
        if finishing_group is None:
            return None
        matches = process.incarnation in ("", finishing_group.process.incarnation)
        return finishing_group if matches else None
