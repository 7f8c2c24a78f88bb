"""Starts and restarts Lighthouses and replica groups, and optionally reports their exits."""

from __future__ import annotations

from random import Random

from lighthouse.common.messages import Process
from simulator.cluster import Cluster
from simulator.group import Group, Processes
from simulator.lighthouse_host import Disk, Lighthouse, WallClock
from simulator.repairs import Repairs
from simulator.watchdog import Watchdog

REPORT_EVERY_MS = 100


class Launcher:
    """Simulates the launchers of the Lighthouse and of all groups. ``kind`` is the class of the groups."""

    def __init__(self, cluster: Cluster, kind: type[Processes]) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._kind = kind
        self.groups: dict[str, Processes] = {}
        """The latest incarnation of each replica group."""
        self.standbys: dict[str, Group] = {}
        self.successors: dict[str, Group] = {}
        self.all: list[Processes] = []
        self.restarts_groups = True
        self.disk = Disk()
        self.clock = WallClock(cluster.world)
        cluster.readers.append(Repairs(cluster, self.groups).read)
        self.start_lighthouse()
        self.watchdog = Watchdog(self._world, lambda: self.all) if self._world.settings.watchdog else None
        if self.watchdog is not None:
            cluster.readers.append(self.watchdog.read)

    def start(self, replica_id: str) -> None:
        """Start a new incarnation of a replica group."""
        self.groups[replica_id] = self._kind(self._cluster, self._new_process(replica_id), self._group_ended)
        self.groups[replica_id].on_death = self._replace_rank
        self.all.append(self.groups[replica_id])
        self._plan_standby(replica_id)

    def start_successor(self, replica_id: str) -> None:
        """Start the group's next incarnation beside the current one, unless it has one or is not running."""
        group = self.groups[replica_id]
        if replica_id not in self.successors and group.view.alive:
            process = self._new_process(replica_id)
            predecessor = group.process.incarnation
            self.successors[replica_id] = Group(
                self._cluster, process, self._group_ended, predecessor=predecessor
            )
            self.all.append(self.successors[replica_id])

    def _new_process(self, replica_id: str) -> Process:
        process = Process(replica_id, f"{len(self.all) + 1:03d}")
        self._world.trace("launcher", "starts {}", process)
        world = self._world
        if world.settings.canaries and replica_id in self.groups and not world.calm and world.chance(0.6):
            self._cluster.steps.canaries[process] = world.chance(0.5)
        may_forget = world.settings.batch.proves and not world.settings.canaries and replica_id in self.groups
        if may_forget and Random(f"{world.settings.seed} {process}").random() < 0.3:
            self._cluster.steps.forgetful.add(process)
        return process

    def _plan_standby(self, replica_id: str) -> None:
        if self._world.settings.standbys:
            self._world.scheduler.after(self._world.between((200, 900)), self._start_standby, replica_id)

    def _start_standby(self, replica_id: str) -> None:
        """Start a standby, but only while the group is training, as the restart policy does.

        Otherwise the next incarnation may have to load a checkpoint.
        """
        group = self.groups[replica_id].view
        if replica_id in self.standbys or not group.alive:
            return
        if group.core is None or not (group.core.in_sync and group.core.adopted):
            self._plan_standby(replica_id)
            return
        self.standbys[replica_id] = Group(
            self._cluster, self._new_process(replica_id), self._group_ended, standby=True
        )
        self.all.append(self.standbys[replica_id])

    def _promote(self, group: Processes, silently: bool) -> None:
        """Promote the standby even if no group holds the state: a launcher may not know yet that all groups have died."""
        name = group.process.replica_id
        if self.groups[name] is group and name in self.standbys:
            if silently:
                self.standbys[name].end("power loss", silently=True)
                return
            self._world.hit("a standby takes over")
            self.groups[name] = standby = self.standbys.pop(name)
            standby.take_over()
            self._plan_standby(name)

    def start_lighthouse(self) -> None:
        """Start a Lighthouse at the known address; an older one may still run."""
        self.lighthouse = Lighthouse(self._cluster, self.disk, self.clock, self._lighthouse_ended)

    def report_exit(self, process: Process) -> None:
        """Report an exit, and retry until it is acknowledged. A lost acknowledgement causes a duplicate report."""
        if not self.lighthouse.exit_seen(process):
            self._world.scheduler.after(REPORT_EVERY_MS, self.report_exit, process)
        elif not self._world.calm and self._world.chance(0.1):
            self._world.hit("an exit is reported again")
            self._world.scheduler.after(self._world.between((10, 3_000)), self.report_exit, process)

    def _group_ended(self, group: Processes, silently: bool) -> None:
        world = self._world
        name = group.process.replica_id
        if self.standbys.get(name) is group:
            del self.standbys[name]
            self._plan_standby(name)
            return
        if self.successors.get(name) is group:
            del self.successors[name]
        elif self.groups[name] is group and name in self.successors:
            world.hit("a successor takes over")
            self.groups[name] = self.successors.pop(name)
        self._promote(group, silently)
        if world.settings.reports_exits and not silently:
            late = not world.calm and world.chance(0.2)
            world.scheduler.after(world.between((0, 4_000 if late else 30)), self.report_exit, group.process)
        world.scheduler.after(world.between((20, 200 if world.calm else 2_000)), self._restart, group)

    def _replace_rank(self, group: Processes) -> None:
        """Start the next incarnation while ranks of the previous one may still run.

        The exit of the previous one is reported once its ranks have unwound.
        """
        self._world.scheduler.after(self._world.between((1, 100)), self._restart, group)

    def _restart(self, group: Processes) -> None:
        if self.restarts_groups and self.groups[group.process.replica_id] is group:
            self.start(group.process.replica_id)

    def _lighthouse_ended(self) -> None:
        delay_ms = self._world.between((50, 300 if self._world.calm else 2_500))
        self._world.scheduler.after(delay_ms, lambda: self.lighthouse.life.alive or self.start_lighthouse())
