"""The job of ``bench goodput`` that runs under our own launcher, which restarts from a zygote or a standby."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from benchmarks.goodput.account import Absence, Committed, committed_steps
from benchmarks.goodput.jobs import Job
from benchmarks.harness.children import ROOT, Child, ChildFailed, environment
from benchmarks.harness.stage import Stage
from benchmarks.harness.supervised import children_of
from benchmarks.systems.groups import GROUPS
from benchmarks.systems.journal import Journal
from benchmarks.systems.workload import Workload


class LaunchedGroups(Job):
    """Groups supervised by ``torchft-plus run``, with these run file ``overrides``."""

    def __init__(self, stage: Stage, overrides: Sequence[str], workload: Workload) -> None:
        self.names = tuple(f"replica_{index}" for index in range(GROUPS))
        self.absences: list[Absence] = []
        self.restarts = self.own_deaths = self.total_losses = 0
        self.deaths: list[str] = []
        self._journal, self._lost = Journal(), 0
        self._training: dict[str, int] = {}
        """Each group's process that has contributed to a commit."""
        self._killed: set[int] = set()
        self._ready: dict[int, float] = {}
        lines, file = stage.folder / "lines", stage.folder / "run.toml"
        self._lines = stage.enter_context(lines.open("a+"))
        self._unfinished = ""
        """The start of a line. A read can see a part of a write, even if one call makes it."""
        worker = [
            str(Path(__file__).with_name("launched_worker.py")),
            str(lines),
            json.dumps(asdict(workload)),
        ]
        file.write_text(
            f"[fault_tolerance]\nenable = true\n[launch]\nreplicas = {GROUPS}\nmax_restarts = 1000\n"
            f"command = {json.dumps(['python', *worker])}\nfolder = {json.dumps(str(stage.folder / 'run'))}\n"
        )
        command = [sys.executable, "-m", "torchft_plus", "run", str(file), *overrides]
        self._launcher = Child(
            "the launcher", command, environment([ROOT, ROOT / "scripts"]), file.with_suffix(".log")
        )
        stage.callback(self._launcher.end)

    def in_sync(self, name: str) -> bool:
        return name in self._training

    def kill(self, name: str) -> None:
        self.absences.append(Absence(name, time.monotonic()))
        self._killed.add(pid := self._training.pop(name))
        os.kill(pid, signal.SIGKILL)

    def tend(self) -> None:
        if not self._launcher.alive:
            raise ChildFailed(f"the launcher has ended, see {self._launcher.log}")
        *whole, self._unfinished = (self._unfinished + self._lines.read()).split("\n")
        for line in map(json.loads, whole):
            name, pid = line.pop("replica_id"), line.pop("pid")
            if "ready" in line:
                self._ready[pid] = line["ready"]
                continue
            self._journal.add(name, line)
            if self._training.get(name) == pid:
                self._lost += not line["committed"]
            elif line["committed"] and line["participants"] and pid not in self._killed:
                self._is_back(name, pid, line["time"])

    def steps(self) -> list[Committed]:
        return committed_steps(self._journal.of_all())

    def batches_lost(self) -> int:
        return self._lost

    def digests(self) -> tuple[int, int] | None:
        return self._journal.disagreements()

    def compared_since(self, moment: float) -> bool:
        return self._journal.compared_since(self._training, moment)

    def pids(self) -> list[int]:
        return [self._launcher.process.pid, *children_of(self._launcher.process.pid)]

    def _is_back(self, name: str, pid: int, time_s: float) -> None:
        if name in self._training:
            self.own_deaths += 1
            self.deaths.append(f"{name} was restarted without a kill, see {self._launcher.log}")
        self._training[name] = pid
        for absence in self.absences:
            if absence.replica_id == name and absence.in_sync is None:
                self.restarts += 1
                # A standby was ready before the kill.
                absence.ready, absence.in_sync = max(absence.killed, self._ready[pid]), time_s
