"""Decides when a version that has passed its checks crashes so often that it is reverted (docs/updates.md). Pure.

A crash is an exception or a signal such as SIGSEGV, but not a kill or a hang. The second round of crashes without a new
step reverts the version, as does the third with less than ``launch.failure_window_s`` between them. If they begin later
than that after the update, they must hit two groups.
"""

from __future__ import annotations

import signal
from collections.abc import Collection
from dataclasses import dataclass, field

from lighthouse.common import exit_status

_FAULTS = (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL)
_NOT_CRASHES = (
    0,
    *range(exit_status.TRY_AGAIN, exit_status.NOT_REPRODUCIBLE + 1),
    128 + signal.SIGKILL,
    128 + signal.SIGTERM,
)
_MOST_ROUNDS = 3


def is_crash(status: int) -> bool:
    """Return whether a rank's exit status, or negative signal number, shows an error in the program itself."""
    return -status in _FAULTS if status < 0 else status not in _NOT_CRASHES


@dataclass(frozen=True, slots=True)
class Crash:
    """The crash of one incarnation."""

    replica_id: str
    incarnation: str
    version: int
    step: int
    """The furthest step that the run has reached."""
    time_s: float


@dataclass(slots=True)
class Crashes:
    """A series of crashes of one version. The incarnations that ran at the same time count as one *round*.

    So a single outage that hits all groups reverts nothing, and only a restart that crashes again adds to the series.
    """

    window_s: float
    """The series ends when the run has advanced, and has had no crash for this long."""
    _last: Crash | None = None
    _began_s: float = 0.0
    _groups: set[str] = field(default_factory=set[str])
    _rounds: int = 0
    _round: frozenset[str] = frozenset()
    _is_stuck: bool = False
    """Whether the last round has crashed without getting further than the one before."""

    def add(self, crash: Crash, running: Collection[str]) -> None:
        """Count a crash. ``running`` has the current incarnation of each group."""
        last = self._last
        has_advanced = last is None or crash.step > last.step
        is_related = (
            last is not None
            and last.version == crash.version
            and (not has_advanced or crash.time_s - last.time_s < self.window_s)
        )
        if not is_related:
            self._began_s = crash.time_s
            self._groups = set()
            self._rounds = 0
            self._round = frozenset()
        if crash.incarnation not in self._round:
            self._rounds += 1
            self._round = frozenset(running)
            self._is_stuck = is_related and not has_advanced
        self._groups.add(crash.replica_id)
        self._last = crash

    def blames_version(self, updated_s: float, groups: int) -> bool:
        """Return whether the version is at fault. Long after the update, one group among several rather has a bad host."""
        is_repeated = self._is_stuck or self._rounds >= _MOST_ROUNDS
        is_widespread = len(self._groups) >= min(2, groups)
        return is_repeated and (is_widespread or self._began_s - updated_s < self.window_s)
