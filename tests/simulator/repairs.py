"""A model of how the launcher repairs a group that fails its link tests."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lighthouse.common.messages import Process
from simulator.cluster import Cluster
from simulator.group import Processes

LASTING_FAILURES = 2
"""A suspect's first failure may be a slow build or a passing outage."""


class Repairs:
    """Restarts a suspect once, and then moves it to a spare host if the fault is proven to be its own.

    One that has broken several quorums moves without a restart.

    Args:
        groups: The latest incarnation of each group. The launcher restarts one that has ended.
    """

    def __init__(self, cluster: Cluster, groups: Mapping[str, Processes]) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._groups = groups
        self._spare_hosts = cluster.world.settings.spare_hosts
        self._restarted: set[str] = set()
        """The groups that were restarted as suspects, and have not passed a test since."""

    def read(self, writer: str, process: Process, kind: str, fields: Mapping[str, Any]) -> None:
        """Handle an event about ``process`` in the log of ``writer``: "lighthouse" or "group"."""
        if writer != "lighthouse":
            return
        if kind == "cleared":
            self._restarted.discard(process.replica_id)
        elif kind == "suspect":
            recurs = fields["proven"] and fields["broken_quorums"] >= LASTING_FAILURES
            is_lasting = recurs or fields["failures"] >= LASTING_FAILURES
            is_the_culprit = fields["proven"] or fields["alone"]
            if is_lasting and is_the_culprit and fields["others_hold_state"]:
                delay_ms = self._world.between((0, 50))
                self._world.scheduler.after(delay_ms, self._repair, process, fields["proven"], recurs)

    def _repair(self, process: Process, is_proven: bool, recurs: bool) -> None:
        group = self._groups[process.replica_id]
        if group.process != process or not group.view.alive:
            return
        if process.replica_id not in self._restarted and not (recurs and self._spare_hosts):
            self._world.hit("a suspect is restarted")
            self._restarted.add(process.replica_id)
            group.end("restarted as a suspect")
        elif is_proven and self._spare_hosts:
            self._world.hit("a suspect is moved")
            self._spare_hosts -= 1
            group.end("moved to a spare host")
            self._cluster.fabric.replace_host(group.host)
