"""Measures the recovery times that ``torchft-plus simulate`` stores. As a program, prints their table.

The oracles check the promises after every event: a survivor that lost a gradient would end the trial.
"""

from __future__ import annotations

from collections.abc import Callable

from lighthouse.common.timeouts import Timeouts
from simulator.simulation import Simulation
from simulator.world import Settings
from torchft_plus.tools.goodput.recovery import MEASURED, TRIALS, Recovery

COMPUTE_MS = 20
"""Short, so that compute time does not hide the recovery time."""
LIMIT_MS = 60_000


def measure(replicas: int, trials: int, seed: int) -> Recovery:
    """Play ``trials`` deaths of each kind, and as many returns, in quorums of ``replicas`` groups.

    Raises:
        AssertionError: a promise was broken, or a trial did not finish.
    """
    if replicas == 1:
        return Recovery((), (), ())
    loud = [_Trial(replicas, seed + index).run(silent=False) for index in range(trials)]
    silent = [_Trial(replicas, seed + trials + index).run(silent=True) for index in range(trials)]
    joins = tuple(join for _, join in [*loud, *silent])
    return Recovery(tuple(death for death, _ in loud), tuple(death for death, _ in silent), joins)


class _Trial:
    """Simulates one group's death and return."""

    def __init__(self, replicas: int, seed: int) -> None:
        settings = Settings(seed).but(
            groups=replicas,
            expected_replicas=replicas,
            timeouts=Timeouts(),
            join_timeout_ms=60_000,
            compute_ms=(COMPUTE_MS, COMPUTE_MS),
            apply_ms=(0, 0),
            transfer_ms=(100, 100),
            delay_ms=(0, 2),
            slow_message_chance=0.0,
            profile="crash",
            faults=0,
        )
        self._simulation = Simulation(settings)
        self._world = self._simulation.world
        self._world.calm = True
        self._launcher = self._simulation.launcher
        self._launcher.restarts_groups = False
        self._commits_ms: list[int] = []

    def run(self, silent: bool) -> tuple[float, float]:
        """Return the recovery time after the death and the longest gap during the return, in seconds."""
        with self._simulation.running():
            return self._play(silent)

    def _play(self, silent: bool) -> tuple[float, float]:
        cluster = self._simulation.cluster
        world = self._world
        replicas = world.settings.groups
        self._until(lambda: cluster.steps.calm_steps >= 3, "the first quorum trains")
        world.scheduler.run(world.now_ms + world.between((0, 2 * COMPUTE_MS)))
        victim = self._launcher.groups[f"replica_{world.between((0, replicas - 1))}"]
        killed_ms = world.now_ms
        quorums = len(cluster.quorums.by_id)
        victim.end("killed", silently=silent)
        self._until(lambda: self._committed_under(quorums), "the survivors continue")
        death_s = (world.now_ms - killed_ms) / 1_000
        self._commits_ms = [world.now_ms]
        cluster.steps.calm_steps = 0
        self._launcher.start(victim.process.replica_id)
        self._until(lambda: cluster.steps.calm_steps >= 3, "the restarted group contributes")
        assert cluster.steps.lost_gradients == 0, "a survivor lost a gradient"
        gaps = [after - before for before, after in zip(self._commits_ms, self._commits_ms[1:], strict=False)]
        return death_s, max(gaps) / 1_000

    def _committed_under(self, quorums: int) -> bool:
        oracle = self._simulation.cluster.quorums
        if len(oracle.by_id) <= quorums:
            return False
        return oracle.lineage.head_of_step[max(oracle.lineage.head_of_step)].quorum_id == max(oracle.by_id)

    def _until(self, done: Callable[[], bool], what: str) -> None:
        oracle = self._simulation.cluster.quorums
        world = self._world
        seen = len(oracle.lineage.head_of_step)

        def note_commits_and_check() -> bool:
            nonlocal seen
            if len(oracle.lineage.head_of_step) > seen:
                seen = len(oracle.lineage.head_of_step)
                self._commits_ms.append(world.now_ms)
            return done()

        if not world.scheduler.run(world.now_ms + LIMIT_MS, note_commits_and_check):
            raise AssertionError(
                f"seed {world.settings.seed}: timed out after {LIMIT_MS} ms waiting until {what}"
            )


if __name__ == "__main__":
    for groups in MEASURED:
        print(f"    {groups}: {measure(groups, TRIALS, seed=0)},", flush=True)
