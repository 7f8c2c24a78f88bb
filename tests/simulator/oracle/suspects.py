"""Checks that a dead NIC costs only its own group anything (rule L17)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lighthouse.common.messages import Process
from simulator.fabric import Fabric
from simulator.oracle.quorums import QuorumOracle
from simulator.world import World


class SuspectOracle:
    """Compares the verdicts of link tests with the faults, in runs whose only faults are those of single groups."""

    def __init__(self, world: World, fabric: Fabric, quorums: QuorumOracle) -> None:
        self._world = world
        self._fabric = fabric
        self._quorums = quorums

    def read(self, writer: str, process: Process, kind: str, fields: Mapping[str, Any]) -> None:
        """Check an event about ``process`` in the log of ``writer``: "lighthouse" or "group"."""
        world = self._world
        # After a run has given up, all groups start again, one by one.
        if not world.settings.only_dead_nics or world.hits["a run gives up"]:
            return
        healthy = [group for group in self._quorums.groups if group.leader.host not in self._fabric.culprits]
        for group in healthy:
            if group.ended is not None:
                world.fail("L17", f"{group.process} has had no fault, but has ended: {group.ended}")
        is_healthy = any(group.process == process for group in healthy)
        if writer == "lighthouse" and kind == "suspect" and fields["proven"] and is_healthy:
            world.fail("L17", f"{process} has had no fault, but is proven to have one: {fields['reason']}")
        elif writer == "group" and kind == "catching_up" and is_healthy:
            world.fail("L17", f"{process} has had no fault, but downloads the state")
        elif writer == "group" and kind == "commit":
            quorum = self._quorums.by_id[fields["quorum_id"]]
            for group in healthy:
                if quorum.rank_of(group.process) is None:
                    world.fail("L17", f"{group.process} has had no fault, but quorum {quorum.id} lacks it")
