"""Starts a node's agents in a run of one job: ``python -m torchft_plus.tools.commands.batch.node FOLDER NODE``.

``core/launch/backends/slurm_nodes.py`` describes the folder.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from lighthouse.common.deadlines import launcher as deadlines
from torchft_plus.core.launch.backends.base import last_line, start_detached
from torchft_plus.core.launch.backends.slurm_nodes import Order
from torchft_plus.tools.commands.batch.decisions import Start
from torchft_plus.tools.commands.batch.launches import export_start
from torchft_plus.tools.render.slurm_scripts import STARTED

_POLL_S = 0.5


class _Node:
    def __init__(self, folder: Path, name: str) -> None:
        self._folder = folder
        self._name = name
        self._agent: subprocess.Popen[bytes] | None = None
        self._order = Order("", [], {}, "")
        self._is_ending = False

    def serve(self) -> None:
        """Follow the orders until SIGTERM has come and the agent has exited. SLURM limits that time."""
        # An order carries only the variables that the launcher has changed, not those that it has inherited.
        export_start(Start.of_folder(self._folder.name))
        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP):
            signal.signal(number, self._pass_on)
        print(STARTED, flush=True)
        while self._agent is not None or not self._is_ending:
            # The shared folder may fail for a while, and the launcher repeats its orders.
            with contextlib.suppress(OSError, ValueError, subprocess.TimeoutExpired):
                self._report_exit()
                self._follow_order()
            time.sleep(_POLL_S)

    def _pass_on(self, number: int, _: object) -> None:
        """Under proctrack/cgroup, SLURM signals only this process."""
        self._is_ending |= number == signal.SIGTERM
        if self._agent is not None:
            self._agent.send_signal(number)

    def _report_exit(self) -> None:
        if self._agent is None or (status := self._agent.poll()) is None:
            return
        self._agent = None
        if status:
            with (self._folder / f"{self._name}.exits").open("a") as file:
                file.write(f"its agent exited with status {status}{last_line(Path(self._order.log))}\n")

    def _follow_order(self) -> None:
        os.scandir(self._folder).close()  # NFS would answer from its cache of names.
        order = Order(**json.loads((self._folder / f"{self._name}.order").read_bytes()))
        if order.id == self._order.id or self._is_ending:
            return
        if self._agent is not None and order.log != self._order.log:  # A rehearsal's stock job has left it.
            self._agent.kill()
            self._agent.wait(deadlines.CLEAN_UP.s)
            self._agent = None
        self._order = order
        if self._agent is None:
            variables = {**os.environ, **order.variables}
            environment = {name: value for name, value in variables.items() if value is not None}
            self._agent = start_detached(
                [sys.executable, *order.arguments], environment, b"", Path(order.log)
            )


if __name__ == "__main__":
    _Node(Path(sys.argv[1]), sys.argv[2]).serve()
