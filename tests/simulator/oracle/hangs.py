"""Checks how hangs are reported and evicted, and when a drained group leaves (rules M19 to M21, L6)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from lighthouse.common.messages import Process
from simulator.oracle.quorums import QuorumOracle
from simulator.oracle.views import GroupView
from simulator.world import World


class HangOracle:
    """Compares the events of groups and Lighthouses with the hangs that were injected."""

    def __init__(self, world: World, quorums: QuorumOracle) -> None:
        self._world = world
        self._quorums = quorums
        self._timeouts: Counter[tuple[Process, Process]] = Counter()
        """How often the first process has timed out while it waited for the second, which was hung."""
        self._overdue: set[Process] = set()

    def read(self, writer: str, process: Process, kind: str, fields: Mapping[str, Any]) -> None:
        """Check an event about ``process`` in the log of ``writer``: "lighthouse" or "group"."""
        group = next((candidate for candidate in self._quorums.groups if candidate.process == process), None)
        if group is None:
            return
        if writer == "group" and kind in ("overdue", "resumed"):
            if (kind == "overdue") == (process in self._overdue):
                self._world.fail(
                    "M20", f"{process} reports {kind} twice in a row, or resumes without a stall"
                )
            self._overdue ^= {process}
        elif writer == "group" and kind == "left":
            self._left(group)
        # With other faults, a healthy group can look hung, and old progress can arrive late.
        if self._world.settings.only_hangs:
            self._check_exactly(writer, group, kind, fields)

    def _left(self, group: GroupView) -> None:
        """Check that a drained holder of the newest state has committed a step since the order, or was left out."""
        core = group.core
        if core is None or core.adopted is None or group.drained_at != core.head:
            return
        if group.preempted or group.gave_up:
            return
        newest = core.in_sync and core.head.step >= self._quorums.lineage.last_step
        if newest and not group.drained_as_joiner and core.fenced_id <= core.adopted.id:
            self._world.fail("M21", f"{group.process} leaves with the newest state, during a stall")

    def _check_exactly(self, writer: str, group: GroupView, kind: str, fields: Mapping[str, Any]) -> None:
        process = group.process
        hung = group.hung_ranks
        if writer == "lighthouse":
            if kind == "lost" and fields.get("stalled") and not hung:
                self._world.fail("L6", f"{process} is evicted as stalled, but none of its ranks is hung")
            if kind == "resumed" and hung and group.core is not None and group.core.ended is None:
                self._world.fail("M19", f"{process} may rejoin, although its ranks {sorted(hung)} are hung")
        elif kind == "overdue" and fields["ranks"]:
            self._world.hit("a stuck rank is named")
            if not hung:
                self._world.fail("M20", f"{process} names ranks {fields['ranks']}, but none is hung")
            if len(hung) == 1 and not hung <= set(fields["ranks"]):
                self._world.fail("M19", f"{process} names ranks {fields['ranks']} instead of {sorted(hung)}")
        elif kind == "fault" and fields["reason"].startswith("timed out"):
            self._timed_out(group, fields["peer"])

    def _timed_out(self, group: GroupView, peer: str | None) -> None:
        assert group.core is not None and group.core.adopted is not None
        members = {member.process for member in group.core.adopted.members}
        for other in self._quorums.groups:
            if other.process in members and other.process.replica_id == peer and other.hung_ranks:
                self._timeouts[group.process, other.process] += 1
                if self._timeouts[group.process, other.process] > 1:
                    self._world.fail("M19", f"{other.process} is hung, and has stalled {group.process} twice")
