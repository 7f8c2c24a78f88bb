"""Starts a node's agents in a run of one job: ``python -m torchft_plus.tools.commands.batch.node FOLDER NODE``.

``core/launch/backends/slurm_nodes.py`` describes the folder.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

from lighthouse.common import ownership
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends.base import last_line, start_detached
from torchft_plus.core.launch.backends.slurm_nodes import (
    STARTED,
    Order,
    order_pause_s,
    read_addresses,
    step_log,
    why_step_ended,
)
from torchft_plus.tools.commands.batch.decisions import Start
from torchft_plus.tools.commands.batch.launches import announce_step, claim_step, export_start

_POLL_S = 0.5
_IDLE_BACKOFF = 0.2
"""A node without an agent pauses for this share of the time for which it has had none."""


class _Node:
    def __init__(self, folder: Path, name: str) -> None:
        self._folder = folder
        self._name = name
        self._agent: subprocess.Popen[bytes] | None = None
        self._order = Order("", [], {}, "")
        self._is_ending = False
        self._longest_pause_s = order_pause_s(len(read_addresses(folder)))
        self._idle_since_s = time.monotonic()
        self._look_at_s = 0.0

    def serve(self) -> None:
        """Follow the orders until SIGTERM has come and the agent has exited. SLURM limits that time."""
        # An order carries only the variables that the launcher has changed, not those that it has inherited.
        export_start(Start.of_folder(self._folder.name))
        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP):
            signal.signal(number, self._pass_on)
        with socket.socket(socket.AF_UNIX) as lock:
            if not claim_step(lock, self._folder, f"agent-{self._name}"):
                announce_step()  # The launcher has taken a slow step for lost.
                return
            self._report_lost_step()
            announce_step()
            while self._agent is not None or not self._is_ending:
                self.turn()
                time.sleep(_POLL_S)

    def turn(self) -> None:
        """Look after the agent, and for an order if that is due."""
        # The shared folder may fail for a while, and the launcher repeats its orders.
        with contextlib.suppress(OSError, ValueError, subprocess.TimeoutExpired):
            self._report_exit()
            if time.monotonic() >= self._look_at_s:
                self._look_at_s = time.monotonic() + self._pause_s()
                self._follow_order()

    def _pause_s(self) -> float:
        """Return the time until the next look for an order. One is likely only while there is no agent."""
        if self._agent is not None:
            return self._longest_pause_s
        return min(self._longest_pause_s, _IDLE_BACKOFF * (time.monotonic() - self._idle_since_s))

    def _report_lost_step(self) -> None:
        """Report an earlier step whose end SLURM has not explained. The launcher reads an explanation by itself."""
        log = step_log(self._folder, self._name)
        if STARTED in log and not why_step_ended(log):
            with contextlib.suppress(OSError):
                self._report("its agent's job step was killed or has failed")

    def _report(self, reason: str) -> None:
        with (self._folder / f"{self._name}.exits").open("a") as file:
            file.write(f"{reason}\n")

    def _pass_on(self, number: int, _: object) -> None:
        """Under proctrack/cgroup, SLURM signals only this process."""
        self._is_ending |= number == signal.SIGTERM
        if self._agent is not None:
            self._agent.send_signal(number)

    def _report_exit(self) -> None:
        if self._agent is None or (status := self._agent.poll()) is None:
            return
        self._agent = None
        self._idle_since_s = time.monotonic()
        self._look_at_s = 0.0
        if status:
            self._report(f"its agent exited with status {status}{last_line(Path(self._order.log))}")

    def _follow_order(self) -> None:
        os.scandir(self._folder).close()  # NFS would answer from its cache of names.
        order = Order(**json.loads((self._folder / f"{self._name}.order").read_bytes()))
        if order.id == self._order.id or self._is_ending:
            return
        with contextlib.suppress(OSError):
            ownership.write_own(self._folder / f"{self._name}.taken", order.id)
        if self._agent is not None and order.log != self._order.log:  # A rehearsal's stock job has left it.
            self._agent.kill()
            self._agent.wait(deadlines.CLEAN_UP_S)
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
