"""A running launcher or torchrun, whose ranks stop before each batch until the test lets them go on."""

from __future__ import annotations

import contextlib
import json
import socket
import time
from dataclasses import dataclass
from multiprocessing.connection import wait

import work_counter

_DEADLINE_S = 420
"""The longest case waits for a very late rank, an eviction and the watchdog, a minute each."""
_SHORTEST_PAUSE_S = 2


class Ended(Exception):
    """The launch has ended before what the test was waiting for."""


@dataclass(frozen=True)
class Report:
    """See ``Job.report``. Step 0 is the start of a process."""

    group: int
    rank: int
    pid: int
    step: int
    samples: list[int]
    address: bytes


class Launch:
    """``start(address)`` returns the process, whose ranks report to that address."""

    def __init__(self, folder, start, nccl_folder=None):
        self.folder = folder
        self.nccl_folder = nccl_folder
        """Where the ranks of the fake NCCL meet. Other launches use it too."""
        self.reports = []
        self._waiting = []
        """The reports that have been neither answered nor returned by ``catch``."""
        self._deadline = time.monotonic() + _DEADLINE_S
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind("")
        self.process = start(self._socket.getsockname().decode())

    @property
    def step(self):
        """The latest step that any rank has begun."""
        return max((one.step for one in self.reports), default=0)

    def until(self, condition, hold=lambda report: False):
        """Run until ``condition()`` is true. Meanwhile a rank stops if ``hold`` is true of its report. Raises Ended."""
        while not condition():
            for report in [one for one in self._waiting if not hold(one)]:
                self._waiting.remove(report)
                self.release(report)
            if wait([self._socket], 0.05):
                text, address = self._socket.recvfrom(1 << 16)
                self.reports.append(Report(*json.loads(text), address))
                self._waiting.append(self.reports[-1])
            if time.monotonic() > self._deadline:
                self.process.kill()
            if self.process.poll() is not None and not condition():
                raise Ended

    def run_for(self, seconds, hold, unless=None):
        # A slow machine has more of the short waits, and of those for a condition.
        if seconds >= _SHORTEST_PAUSE_S and unless is None:
            work_counter.note("pauses_s", seconds)
        end = time.monotonic() + seconds
        self.until(lambda: time.monotonic() >= end or (unless is not None and unless()), hold)

    def catch(self, is_wanted):
        """Return the next report that ``is_wanted``. Its rank waits until it is released."""
        self.until(lambda: any(map(is_wanted, self._waiting)))
        report = next(filter(is_wanted, self._waiting))
        self._waiting.remove(report)
        return report

    def release(self, report):
        """Let a rank go on."""
        with contextlib.suppress(ConnectionRefusedError):  # It has died.
            self._socket.sendto(b"go", report.address)

    def hold_gil(self, report, seconds):
        """Have the rank of ``report`` hold its GIL, wherever its training thread is."""
        self._socket.sendto(str(seconds).encode(), report.address + b"gil")

    def events(self, process, kind):
        """Return events of the product. They pace the disturbances and show who was blamed, but ``judge.py`` ignores them."""
        file = self.folder / f"run/events/{process}.jsonl"
        found = []
        for line in file.read_text().splitlines() if file.exists() else ():
            if f'"{kind}"' in line:
                with contextlib.suppress(ValueError):  # A kill has cut it short.
                    found.append(json.loads(line))
        return [one for one in found if one["kind"] == kind]

    def finish(self):
        self.until(lambda: self.process.poll() is not None)

    def close(self):
        self.process.kill()
        self.process.wait()
        self._socket.close()
