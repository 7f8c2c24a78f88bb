"""One simulated run: setup, a fault phase, a fault-free phase, and the final liveness check."""

from __future__ import annotations

import gc
import io
import logging
from collections.abc import Callable, Generator
from contextlib import contextmanager, redirect_stderr
from dataclasses import dataclass

from simulator import flaps
from simulator.cluster import Cluster
from simulator.faults import Faults
from simulator.group import Group
from simulator.launcher import Launcher
from simulator.torchft_group import TorchftGroup
from simulator.world import Settings, World

CALM_STEPS = 3
"""Number of steps that all groups must commit together after the last fault."""
CALM_MS = 60_000
"""The groups have this many milliseconds to commit those ``CALM_STEPS`` steps."""
CHECKS_PER_TIMEOUT = 10


@dataclass(frozen=True, slots=True)
class Report:
    """Summary of a run."""

    seed: int
    steps: int
    quorums: int
    incarnations: int
    total_losses: int
    lost_gradients: int
    events: int
    calm_ms: int
    """Time from the end of the last fault until all groups had committed ``CALM_STEPS`` steps together."""


class Simulation:
    """One simulated run."""

    def __init__(self, settings: Settings, trace: bool = False) -> None:
        self.world = World(settings, trace)
        self.cluster = Cluster(self.world)
        self.launcher = Launcher(self.cluster, TorchftGroup if settings.torchft else Group)

    @contextmanager
    def running(self) -> Generator[None]:
        """Start the groups, and terminate all processes on exit. Logging is disabled, because the trace has more detail."""
        world = self.world
        silenced = logging.root.manager.disable
        for index in range(world.settings.groups):
            world.scheduler.after(world.between((0, 100)), self.launcher.start, f"replica_{index}")
        logging.disable()
        # asyncio reports an unretrieved exception when its future is collected, so collection must be deterministic.
        gc.disable()
        try:
            with redirect_stderr(io.StringIO()):
                yield
            gc.collect(0)
            if world.scheduler.failure is not None:
                raise world.scheduler.failure
        finally:
            for end in world.at_end:
                end()
            gc.enable()
            logging.disable(silenced)

    def run(self) -> Report:
        """Run the fault phase, then the fault-free phase.

        Raise Violation if a promise is violated or the groups do not recover.
        """
        if self.world.settings.flapping:
            return self.run_flaps(flaps.schedule_of(self.world.settings))
        world = self.world
        steps = self.cluster.steps
        faults = Faults(self.cluster, self.launcher)
        chaos_ms = world.settings.chaos_ms
        with self.running():
            faults.plan()
            world.scheduler.run(chaos_ms)
            faults.end()
            if world.settings.lasting_ms:
                self._outlast_link_faults()
            calm_ms = world.now_ms
            if not self.advance(calm_ms + CALM_MS, lambda: steps.calm_steps >= CALM_STEPS):
                world.fail("liveness", f"no {CALM_STEPS} common steps within {CALM_MS} ms")
        return self._report(calm_ms)

    def run_flaps(self, schedule: flaps.Schedule) -> Report:
        """Run with flapping links. Raise Violation if that costs much more than the same links do when they stay down."""
        control = Simulation(self.world.settings)
        control.play_flaps(schedule.dead_for_good())
        self.play_flaps(schedule)
        self.cluster.liveness.check_goodput(control.cluster.liveness, schedule.begins_ms)
        return self._report(self.world.now_ms)

    def play_flaps(self, schedule: flaps.Schedule) -> None:
        """Run with these faults, until their end."""
        self.world.calm = True
        with self.running():
            schedule.inject(self.cluster, self.launcher)
            self.advance(schedule.begins_ms + schedule.lasts_ms)

    def _report(self, calm_ms: int) -> Report:
        world = self.world
        quorums = self.cluster.quorums
        return Report(
            seed=world.settings.seed,
            steps=quorums.lineage.last_step,
            quorums=len(quorums.by_id),
            incarnations=len(self.launcher.all),
            total_losses=quorums.total_losses,
            lost_gradients=self.cluster.steps.lost_gradients,
            events=world.scheduler.events,
            calm_ms=world.now_ms - calm_ms,
        )

    def advance(self, end_ms: int, done: Callable[[], bool] | None = None) -> bool:
        """Like ``Scheduler.run``, with checks of liveness. These are not events, so they do not shift a seed."""
        world = self.world
        interval_ms = world.settings.timeouts.timeout_ms // CHECKS_PER_TIMEOUT
        while world.now_ms < end_ms:
            self.cluster.liveness.check()
            if world.scheduler.run(min(end_ms, world.now_ms + interval_ms), done):
                return True
        return False

    def _outlast_link_faults(self) -> None:
        """Run until the groups have committed or given up despite the faults of the data network, then end those."""
        world = self.world
        fabric = self.cluster.fabric
        liveness = self.cluster.liveness
        self.advance(world.now_ms + world.settings.lasting_ms)
        fabric.stop_flapping()
        if not self.advance(world.now_ms + CALM_MS, lambda: liveness.has_settled):
            world.fail("liveness", f"the run has neither committed nor ended within {CALM_MS} ms")
        for fault in list(fabric.faults):
            fabric.remove(fault)
        self.cluster.steps.calm_steps = 0

    def stories(self) -> list[str]:
        """Return the recent decision logs of the latest processes' cores."""
        lighthouse = self.launcher.lighthouse.view
        lines = [] if lighthouse is None else ["--- lighthouse", *lighthouse.core.decision_log()[-40:]]
        for group in self.cluster.quorums.groups[-2 * self.world.settings.groups :]:
            if group.core is not None:
                lines += [
                    f"--- {group.process} ({group.ended or 'alive'}) {group.core.position()}",
                    *group.core.decision_log()[-25:],
                ]
                lines += [
                    f"{rank.name} {line}"
                    for rank in group.ranks.values()
                    for line in rank.core.decision_log()[-3:]
                ]
        return lines
