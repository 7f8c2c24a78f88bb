"""One incarnation of a simulated replica group: the processes of its ranks, from start to exit."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from lighthouse.common.messages import Identity, Process
from lighthouse.common.security import Security
from lighthouse.core import run_traits
from simulator.cluster import Cluster
from simulator.content import State, initial_content
from simulator.doubles.replica import Replica
from simulator.network import LIGHTHOUSE_ADDRESS, Life
from simulator.oracle.pauses import check_end
from simulator.oracle.views import GroupView, RankView
from simulator.runtime import GroupStore, SimulatedRuntime
from simulator.system import System
from simulator.threads import Event, Thread, use_storage
from simulator.trainer import Trainer
from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.manager.training.outcome import Ended, Left, ManagerError

_LAUNCHER_REACTS_MS = 5_000
"""Time until torchrun or the launcher ends the other ranks of a group."""


class Processes:
    """The processes of one incarnation, on one host.

    Args:
        on_end: called when all processes have exited, with True if the host lost power.
    """

    def __init__(self, cluster: Cluster, process: Process, on_end: Callable[[Processes, bool], None]) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.process = process
        self.host = f"host_{process.replica_id}"
        self.lives = [
            Life(self.world, self.host, f"{process}.{rank}", rank)
            for rank in range(self.world.settings.ranks)
        ]
        self.view = GroupView(process, self.lives, self.world.now_ms)
        self.trainers: list[Trainer] = []
        self._on_end = on_end
        self.on_death: Callable[[Processes], None] = lambda group: None
        """Called when one process is killed and the other ranks survive it."""

    def end(self, reason: str, silently: bool = False) -> None:
        """Kill all processes."""
        for life in self.lives:
            self.exit(life, reason, -9, silently)

    def exit(self, life: Life, reason: str, status: int, silently: bool = False) -> None:
        """Terminate one process. The other ranks must detect the exit themselves (rule M7)."""
        if not life.alive:
            return
        if all(other.alive for other in self.lives):
            check_end(self.world, self.cluster.quorums, self.view, reason, was_killed=status < 0)
        self.view.ended = self.view.ended or reason
        self.world.trace(life.name, "ends with status {}: {}", status, reason)
        self.cluster.network.end_life(life, silently)
        self.cluster.collectives.life_ended(life, silently)
        if not any(other.alive for other in self.lives):
            self._on_end(self, silently)
        elif self.world.settings.restarts_ranks and status < 0 and not silently:
            self.on_death(self)


class Group(Processes):
    """A group whose processes run torchft_plus ranks. The ranks of a ``standby`` wait for ``take_over``."""

    def __init__(
        self,
        cluster: Cluster,
        process: Process,
        on_end: Callable[[Processes, bool], None],
        standby: bool = False,
        predecessor: str = "",
    ) -> None:
        super().__init__(cluster, process, on_end)
        self._predecessor = predecessor
        self._orders = [Event(life) for life in self.lives] if standby else []
        self._store = GroupStore(self.host)
        self._at_barrier: list[tuple[str, Event]] = []
        initial = State(initial_content("all" if self.world.settings.equal_start else str(process)))
        self._disk_head, self._state = cluster.checkpoints.get(
            cluster.folder_of(process.replica_id), (None, initial)
        )
        cluster.quorums.groups.append(self.view)
        for rank, life in enumerate(self.lives):
            life.after(self.world.between((0, 20)), Thread, life, "training", partial(self._main, rank, life))

    def take_over(self) -> None:
        """Deliver the launcher's takeover command to each rank of this standby."""
        for life, order in zip(self.lives, self._orders, strict=True):
            life.after(self.world.between((0, 15)), order.set)

    def exit(self, life: Life, reason: str, status: int, silently: bool = False) -> None:
        """Terminate one process. Ranks that have not met it yet cannot detect that, so their launcher ends them."""
        if life.alive and len(self.view.ranks) < len(self.lives):
            self.world.scheduler.after(_LAUNCHER_REACTS_MS, self._end_unmet_ranks)
        super().exit(life, reason, status, silently)

    def _end_unmet_ranks(self) -> None:
        for rank, life in enumerate(self.lives):
            if rank not in self.view.ranks:
                super().exit(life, "another rank ended before the ranks had met", -9)

    def _main(self, rank: int, life: Life) -> None:
        cluster = self.cluster
        settings = self.world.settings
        use_storage(life)
        replica = Replica(
            life, self._state, obstacle=rank > 0 and settings.seed % 4 == 0 and not settings.window
        )
        system = System(cluster.network, life, partial(self.exit, life), cluster.directory)
        try:
            runtime = SimulatedRuntime(
                cluster, self.view, life, self._store, self._settings(rank), replica, system
            )
        except RuntimeError as error:
            if not isinstance(error.__cause__, TimeoutError | None):
                raise
            system.exit(str(error), 1)
        if isinstance(runtime.control_thread, LeaderControlThread):
            # Each process has flags of its own, as after an update. Rule L14 must refuse none.
            traits = {"arguments": str(self.process), run_traits.LAUNCHER: "simulator"}
            runtime.control_thread.identity = Identity(traits)
            if self.world.settings.announces_groups:
                runtime.control_thread.starting_groups = self.world.settings.groups
        view = self.view.ranks[rank] = RankView(life.name, self.view, runtime.loop.core, replica)
        self.trainers.append(trainer := Trainer(cluster, life, view, runtime, partial(self._barrier, life)))
        try:
            trainer.run(self._disk_head, self._orders[rank].wait if self._orders else None)
        except (Left, Ended, ManagerError) as error:
            reason = (
                None if isinstance(error, Left) else error.reason if isinstance(error, Ended) else str(error)
            )
            self.view.ended = self.view.ended or reason
            cluster.steps.gave_up(view, reason)
            if isinstance(error, Left):
                cluster.halts.left(view, error)
            if isinstance(error, Left) and error.code:
                trainer.save_after_giving_up()
            if settings.seed % 2:  # Every other script calls shutdown() in a ``finally``.
                runtime.leave(settings.timeouts.shutdown_ms, confirmed=True)
            else:
                runtime.abandon(reason)
            system.exit(reason or "left in good order", int(reason is not None))

    def _settings(self, rank: int) -> Settings:
        settings = self.world.settings
        return Settings(
            lighthouse_address=LIGHTHOUSE_ADDRESS,
            replica_id=self.process.replica_id,
            incarnation=self.process.incarnation,
            job_id="job",
            group_rank=rank,
            group_world_size=settings.ranks,
            store_address="",
            leader_key="leader",
            bind_host=self.host,
            bind_was_given=True,
            min_replica_size=settings.min_replica_size,
            timeouts=settings.timeouts,
            security=Security(),
            busy_timeout_ms=settings.busy_timeout_ms,
            has_watchdog=settings.watchdog,
            early_eviction=settings.early_eviction,
            version=int(settings.canaries) + (self.process in self.cluster.steps.canaries),
            canary=self.process in self.cluster.steps.canaries,
            on_spike="skip" if settings.spike_chance else "report",
            predecessor=self._predecessor,
            build_ahead=settings.build_ahead,
            state_transport=settings.state_transport,
        )

    def _barrier(self, life: Life, name: str) -> None:
        """Run a collective among the group's ranks. As with Gloo, it fails if a rank has exited."""
        self._at_barrier.append((name, met := Event(life)))
        if self._at_barrier[0][0] != name:
            self.world.fail(
                "M7", f"ranks of {self.process} are in {self._at_barrier[0][0]!r} and in {name!r}"
            )
        if len(self._at_barrier) == len(self.lives):
            while self._at_barrier:
                self._at_barrier.pop()[1].set()
        while not met.wait(0.5):
            if not all(other.alive for other in self.lives):
                raise ManagerError("a collective of the group has lost a rank")
