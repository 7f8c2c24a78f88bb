"""A model of the launcher's watchdog: it reads events, and kills groups that would otherwise hang for ever."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from lighthouse.common.messages import Process
from torchft_plus.simulator.group import Processes
from torchft_plus.simulator.world import World

EVICTED_TIMEOUTS = 2
ALL_HUNG_TIMEOUTS = 3
CHECKS_PER_TIMEOUT = 4


class Watchdog:
    """Kills a group that stays evicted or lives on after it left, and all groups if all of them are overdue."""

    def __init__(self, world: World, groups: Callable[[], Iterable[Processes]]) -> None:
        self._world, self._groups = world, groups
        self._out_ms: dict[Process, int] = {}
        """Since when each process has been evicted, or has left."""
        self._left: set[Process] = set()
        self._overdue_ms: dict[Process, int] = {}
        self._check_groups()

    def read(self, writer: str, process: Process, kind: str, fields: Mapping[str, Any]) -> None:
        """Handle an event about ``process`` in the log of ``writer``: "lighthouse" or "group"."""
        if (writer, kind) in (("lighthouse", "lost"), ("group", "left")):
            self._out_ms.setdefault(process, self._world.now_ms)
            if kind == "left":
                self._left.add(process)
        elif writer == "lighthouse":
            if kind in ("resumed", "connected") and process not in self._left:
                self._out_ms.pop(process, None)
        elif kind == "overdue":
            self._overdue_ms[process] = self._world.now_ms
        elif kind == "resumed":
            self._overdue_ms.pop(process, None)

    def _check_groups(self) -> None:
        now_ms, timeout_ms = self._world.now_ms, self._world.settings.timeouts.timeout_ms
        self._world.scheduler.after(timeout_ms // CHECKS_PER_TIMEOUT, self._check_groups)
        living = [group for group in self._groups() if any(life.alive for life in group.lives)]
        last_ms = max((self._overdue_ms.get(group.process, now_ms) for group in living), default=now_ms)
        for group in living:
            if now_ms - self._out_ms.get(group.process, now_ms) >= EVICTED_TIMEOUTS * timeout_ms:
                self._world.hit("the watchdog kills a group")
                group.end("killed by the watchdog")
            elif now_ms - last_ms >= ALL_HUNG_TIMEOUTS * timeout_ms:
                self._world.hit("the watchdog kills all groups")
                group.end("killed by the watchdog, because all groups hang")
