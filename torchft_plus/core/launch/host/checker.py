"""Runs ``launch.host_check`` for an agent.

The command's paths are expanded like those of ``launch.command``.
"""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from torchft_plus.core.config import RunFile
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.host.process import ChildProcess
from torchft_plus.core.launch.host.rank_environment import host_environment, with_own_python
from torchft_plus.pb import host_pb2 as pb

HOST_VARIABLE = "TORCHFT_PLUS_HOST"


@dataclass(slots=True)
class _Running:
    child: ChildProcess
    host: str
    until_s: float | None = None
    """Set by the first ``poll``."""
    failure: str = ""
    """Why it was killed. The answer waits until it is gone, or for ``_KILL_S``."""


_KILL_S = deadlines.CLEAN_UP_S


class Checker:
    """Owns the running checks of one machine.

    Args:
        run: the checked run file.
        logs: the folder for the command's output.
        environment: the environment that the ranks inherit.
    """

    def __init__(self, run: RunFile, logs: Path, environment: Mapping[str, str]) -> None:
        self._run = run
        self._logs = logs
        self._environment = environment
        self._running: dict[str, _Running] = {}
        self._stuck: list[ChildProcess] = []
        """Killed commands that have not gone yet, as happens with a hung driver."""
        self._expiries = Counter[str]()
        """For each host, how often its check has run out of time."""

    def start(self, order: pb.CheckHost) -> None:
        """Start a check. A repeated order does nothing, and a new one for the same host replaces the earlier one."""
        if order.check in self._running:
            return
        for name in [name for name, check in self._running.items() if check.host == order.host]:
            self._abandon(name)
        options = self._run.launch.restarts
        environment = host_environment(self._environment, self._run, order.slot) | {HOST_VARIABLE: order.host}
        log = self._logs / f"host_check.{order.slot}.log"
        child = ChildProcess(with_own_python(options.host_check), environment, log)
        self._running[order.check] = _Running(child, order.host)

    def poll(self, now_s: float) -> list[tuple[str, pb.CheckResult]]:
        """Return the checks that have ended, each with its host. Never blocks."""
        self._stuck = [child for child in self._stuck if not child.reap()]
        results: list[tuple[str, pb.CheckResult]] = []
        for name, check in list(self._running.items()):
            limit_s = self._run.launch.restarts.host_check_timeout_s
            factor = 1 << self._expiries[check.host]
            if check.until_s is None:
                check.until_s = now_s + factor * limit_s
            if check.child.reap() or (check.failure and now_s >= check.until_s):
                results.append((check.host, pb.CheckResult(check=name, failure=_failure(check))))
                self._abandon(name)
            elif now_s >= check.until_s:
                self._expiries[check.host] += 1
                check.failure = f"it did not end within launch.host_check_timeout_s = {limit_s:g}"
                if factor > 1:
                    check.failure += f" x {factor}"
                check.until_s = now_s + _KILL_S
                check.child.signal(signal.SIGKILL)
        return results

    def close(self) -> bool:
        """Kill all checks. Returns whether they are gone; may be called until they are."""
        for name in list(self._running):
            self._abandon(name)
        self.poll(0.0)
        return not self._stuck

    def _abandon(self, name: str) -> None:
        child = self._running.pop(name).child
        child.signal(signal.SIGKILL)
        self._stuck.append(child)


def _failure(check: _Running) -> str:
    """Return why a check has failed, with its last line of output, or an empty string if it has passed."""
    failure = check.failure
    if not failure:
        status = check.child.exit_status()
        if not status:
            return ""
        failure = f"signal {-status}" if status < 0 else f"exit status {status}"
    return failure + "".join(f": {line[-300:]}" for line in check.child.last_lines(1))
