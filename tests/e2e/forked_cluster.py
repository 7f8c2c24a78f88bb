"""A cluster whose ranks are forked from a process that has torch imported: they are up in a tenth of a second.

For tests that start many processes; what an import does is not their matter.
"""

from __future__ import annotations

import multiprocessing
import os
import runpy
import signal
import subprocess
import sys
import time
import traceback
from pathlib import Path
from typing import Any, cast

from cluster import Cluster

_context = multiprocessing.get_context("forkserver")


def _main(script: str, environment: dict[str, str], log: str) -> None:
    """Become what ``python script`` would be."""
    descriptor = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)
    sys.stdout, sys.stderr = os.fdopen(1, "w", 1, closefd=False), os.fdopen(2, "w", 1, closefd=False)
    os.environ.clear()
    os.environ.update(environment)
    sys.path.insert(0, str(Path(script).parent))
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    try:
        runpy.run_path(script, run_name="__main__")
    except SystemExit:
        raise
    except BaseException:
        traceback.print_exc()
        raise


class _Process:
    """What ``Cluster`` uses of ``subprocess.Popen``."""

    def __init__(self, process: Any) -> None:
        self._process = process
        self.pid: int = process.pid

    def poll(self) -> int | None:
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        if self._process.exitcode is None:
            raise subprocess.TimeoutExpired("a forked rank", timeout or 0)
        return self._process.exitcode

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def send_signal(self, number: int) -> None:
        if self._process.exitcode is None:
            try:
                os.kill(self.pid, number)
            except ProcessLookupError:  # it ended just now
                time.sleep(0)


class ForkedCluster(Cluster):
    """See the module's docstring."""

    def _start_rank(self, replica: str, environment: dict[str, str], log: Path) -> subprocess.Popen[bytes]:
        process = _context.Process(target=_main, args=(str(self.script), environment, str(log)), daemon=True)
        process.start()
        return cast("subprocess.Popen[bytes]", _Process(process))
