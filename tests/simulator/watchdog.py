"""The launcher's watchdog: its real rules, on a model of what it learns from events and from the Lighthouse."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from lighthouse.common.messages import Process
from lighthouse.history.event import Event
from lighthouse.history.incarnation_health import IncarnationHealth
from simulator.group import Processes
from simulator.world import World
from torchft_plus.core.launch.policy.hangs import LONGEST_TICK_MS, HangClocks, HangLimits, HangObservation

CHECKS_PER_TIMEOUT = 4


class Watchdog:
    """Kills a group that stays out of the quorum while another one runs, and any hung group at the long limit."""

    def __init__(self, world: World, groups: Callable[[], Iterable[Processes]]) -> None:
        self._world = world
        self._groups = groups
        self._health: defaultdict[Process, IncarnationHealth] = defaultdict(IncarnationHealth)
        settings = world.settings
        timeout_ms = settings.timeouts.timeout_ms
        long_ms = settings.hang_timeout_ms or settings.timeouts.long_limit_ms(settings.busy_timeout_ms)
        self._clocks = HangClocks(HangLimits(timeout_ms, long_ms, settings.busy_timeout_ms))
        self._every_ms = min(timeout_ms // CHECKS_PER_TIMEOUT, LONGEST_TICK_MS)
        self._running_ms = 0
        """The launcher's clock, which stands still while the launcher is paused."""
        self.paused_until_ms = 0
        self._check_groups()

    def read(self, writer: str, process: Process, kind: str, fields: Mapping[str, Any]) -> None:
        """Handle an event about ``process`` in the log of ``writer``: "lighthouse" or "group"."""
        health = self._health[process]
        event = Event(process.replica_id, 0, self._world.now_ms / 1000, kind, fields=dict(fields))
        (health.of_lighthouse if writer == "lighthouse" else health.of_group)(event)

    def _check_groups(self) -> None:
        self._world.scheduler.after(self._every_ms, self._check_groups)
        if self._world.now_ms < self.paused_until_ms:
            return
        self._running_ms += self._every_ms
        living = {
            str(group.process): group for group in self._groups() if any(life.alive for life in group.lives)
        }
        observation = {name: self._observation_of(group) for name, group in living.items()}
        for overrun in self._clocks.advance(observation, False, self._running_ms):
            self._world.hit(f"the watchdog kills at its {'short' if overrun.is_evicted else 'long'} limit")
            living[overrun.incarnation].end(f"killed by the watchdog after {overrun.limit_ms} ms")

    def _observation_of(self, group: Processes) -> HangObservation:
        health = self._health[group.process]
        return HangObservation(
            health.signs,
            is_suspect=health.is_out or health.is_stuck or group.view.leader.paused,
            is_out=health.is_out,
            is_working=health.is_busy or health.is_in_phase,
            holds_state=health.held_step is not None,
            step=health.held_step or 0,
        )
