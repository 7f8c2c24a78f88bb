"""State shared by all processes of a simulated run."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from lighthouse.common.messages import Head, Process
from simulator.content import State
from simulator.doubles.collective import Collectives
from simulator.doubles.donors import Directory
from simulator.fabric import Fabric
from simulator.network import Life, Network
from simulator.oracle.halts import HaltOracle
from simulator.oracle.hangs import HangOracle
from simulator.oracle.liveness import LivenessOracle
from simulator.oracle.quorums import QuorumOracle
from simulator.oracle.sentinel import SentinelOracle
from simulator.oracle.steps import StepOracle
from simulator.oracle.suspects import SuspectOracle
from simulator.world import World


class Cluster:
    """The network, the checkpoints on disk, and the oracles."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.network = Network(world)
        self.fabric = Fabric(world)
        self.collectives = Collectives(self.network, self.fabric)
        self.saw: Callable[[str, Life], None] = lambda moment, life: None
        """Called when a process reaches a protocol event that can trigger a targeted fault."""
        self.directory = Directory(self.network, lambda donor: self.saw("transfer", donor))
        self.quorums = QuorumOracle(self.network)
        self.steps = StepOracle(world, self.quorums.by_id)
        self.sentinels = SentinelOracle(world, self.quorums.groups)
        self.liveness = LivenessOracle(self.network, self.fabric, self.quorums)
        self.halts = HaltOracle(world, self.quorums)
        self.readers: list[Callable[[str, Process, str, Mapping[str, Any]], None]] = [
            HangOracle(world, self.quorums).read,
            SuspectOracle(world, self.fabric, self.quorums).read,
            self.liveness.read,
            self.halts.read,
        ]
        """Each is called with the arguments of ``log``."""
        self.checkpoints: dict[str, tuple[Head, State]] = {}
        """The latest checkpoint in each folder."""

    def log(self, writer: str, process: Process, kind: str, fields: Mapping[str, Any]) -> None:
        """Pass on an event about ``process``, from the log of ``writer``: "lighthouse" or "group"."""
        for read in self.readers:
            read(writer, process, kind, fields)

    def folder_of(self, replica_id: str) -> str:
        """Return the checkpoint folder of a group."""
        return replica_id if self.world.settings.disk == "own" else "shared"
