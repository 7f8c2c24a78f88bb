"""Starts, signals and awaits the processes of a loop."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from pathlib import Path

from support import forks

GRACE_S = 10
_PRELOAD = (
    *forks.PLAIN,
    "torch._functorch.aot_autograd",
    "torch._functorch.compile_utils",
    "torch._inductor.pattern_matcher",
    "torch.distributed.optim",
    "torch.distributed.tensor.parallel",
)


def start_module(arguments: list[str], variables: dict[str, str], log: Path) -> forks.Forked:
    """Fork ``python -m ARGUMENT...`` in the folder of its log."""
    return forks.Forked(["-m", *arguments], os.environ | variables, log, _PRELOAD, cwd=log.parent)


def start_rank(script: Path, variables: dict[str, str], log: Path) -> forks.Forked:
    """Fork a rank, which dumps its threads' stacks at SIGUSR1."""
    return start_module(["fuzz.rank", str(script)], variables, log)


def status_after(child: forks.Forked, timeout_s: float) -> int | None:
    """Wait for a process to end. Return its status, or None if it still runs."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        child.wait(timeout_s)
    return child.returncode


class Ranks:
    """The processes of one group. When one fails the others are killed, as a launcher does."""

    def __init__(self, children: list[forks.Forked]) -> None:
        self._children = children
        self._deadline: float | None = None
        self.status: int | None = None
        """None while the group runs. Otherwise 0, or the lowest other status with which a rank ended by itself."""

    def signal(self, number: signal.Signals) -> None:
        for child in self._children:
            child.send_signal(number)

    def wait(self, timeout_s: float) -> None:
        """Wait for a rank that is still running, then update ``status``."""
        for child in [child for child in self._children if child.poll() is None][:1]:
            status_after(child, timeout_s)
        statuses = [child.poll() for child in self._children]
        failed = [status for status in statuses if status]
        if self.status is not None or (None in statuses and not failed):
            return
        self._deadline = self._deadline or time.monotonic() + GRACE_S  # for the others to log their error
        if None not in statuses or -signal.SIGKILL in failed or time.monotonic() > self._deadline:
            self.kill()
            self.status = min(failed, default=0)

    def kill(self) -> None:
        for child in self._children:
            child.kill()
            child.wait()
