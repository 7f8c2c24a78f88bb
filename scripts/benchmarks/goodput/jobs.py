"""The jobs of ``bench goodput``: replica groups supervised by the bench, and ranks under torchrun."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import threading
import time
from dataclasses import asdict
from itertools import chain
from multiprocessing import connection
from pathlib import Path
from typing import Any, Protocol

from benchmarks.goodput.account import Absence, Committed, committed_steps
from benchmarks.harness.children import ROOT, ChildFailed, Worker, environment
from benchmarks.harness.stage import Stage
from benchmarks.systems.groups import GROUPS, Groups, Variant
from benchmarks.systems.journal import Journal
from benchmarks.systems.workload import Workload
from torchft_plus.core.process.pidfd import open_pidfd

MIN_REPLICAS = 1
CHECKPOINT_EVERY = 5
"""Steps between checkpoints. Copying the state takes a few ms, and a kill rolls back half this many on average."""


class Job(Protocol):
    """The bench's interface to a job."""

    names: tuple[str, ...]
    absences: list[Absence]
    restarts: int
    """Process starts, excluding each group's first."""
    own_deaths: int
    """Processes that exited, or were stopped by their own system, rather than killed by the bench."""
    total_losses: int
    """How often every copy of the state was lost."""
    deaths: list[str]
    """A message for each such exit that the bench supervises."""

    def in_sync(self, name: str) -> bool:
        """Whether its current process has contributed to a commit."""

    def kill(self, name: str) -> None:
        """SIGKILL."""

    def tend(self) -> None:
        """Called often: record events and restart exited processes."""

    def steps(self) -> list[Committed]:
        """All committed steps."""

    def batches_lost(self) -> int:
        """Batches that training groups computed but never committed, or rolled back."""

    def digests(self) -> tuple[int, int] | None:
        """(steps with mismatched parameters, steps compared), or None if there is nothing to compare."""

    def compared_since(self, moment: float) -> bool:
        """Whether all training groups reported a digest for the same step after ``moment``."""

    def pids(self) -> list[int]:
        """Its live processes."""


class SupervisedGroups(Job):
    """torchft_plus or torchft groups, restarted as soon as they exit."""

    def __init__(self, stage: Stage, variant: Variant, workload: Workload) -> None:
        self._groups = Groups(stage, variant, MIN_REPLICAS, workload)
        self.names = self._groups.names
        self.absences: list[Absence] = []
        self.restarts = self.own_deaths = self.total_losses = 0
        self.deaths: list[str] = []
        self._lost = 0
        """Batches lost by exited processes."""
        self._ended: list[Journal] = []
        """Journals of lineages with no survivor."""
        self._killed: set[str] = set()
        self._groups.start_missing()

    def in_sync(self, name: str) -> bool:
        return self._groups.alive(name) and self._first_commit(name) is not None

    def kill(self, name: str) -> None:
        self.absences.append(Absence(name, time.monotonic()))
        self._killed.add(name)
        self._groups.kill(name)

    def tend(self) -> None:
        dead = [name for name in self.names if not self._groups.alive(name)]
        if dead:
            self._bury(dead)
        for absence in self.absences:
            ready = self._groups.ready.get(absence.replica_id, 0.0)
            if ready > absence.killed and absence.in_sync is None:  # else it is the killed process's time
                absence.ready = absence.ready or ready
                absence.in_sync = self._first_commit(absence.replica_id)

    def steps(self) -> list[Committed]:
        """See ``Job``. Commits before a total loss count too, as if checkpoints were free."""
        journals = [*self._ended, self._groups.journal]
        return list(chain.from_iterable(committed_steps(journal.of_all()) for journal in journals))

    def batches_lost(self) -> int:
        return self._lost + sum(map(self._refused, self.names))

    def digests(self) -> tuple[int, int] | None:
        pairs = [journal.disagreements() for journal in (*self._ended, self._groups.journal)]
        return sum(wrong for wrong, _ in pairs), sum(compared for _, compared in pairs)

    def compared_since(self, moment: float) -> bool:
        return self._groups.journal.compared_since(filter(self.in_sync, self.names), moment)

    def pids(self) -> list[int]:
        workers = [self._groups.workers[name] for name in self.names if self._groups.alive(name)]
        return [child.process.pid for child in (self._groups.lighthouse, *workers)]

    def _bury(self, dead: list[str]) -> None:
        for name in dead:
            self._lost += self._refused(name)
            if name not in self._killed:
                self.own_deaths += 1
                worker = self._groups.workers[name]
                self.deaths.append(f"{name} ended with status {worker.process.returncode}, see {worker.log}")
        self._killed.clear()
        if self._groups.journal.attempts and not any(map(self.in_sync, self.names)):
            self.total_losses += 1
            self._ended.append(self._groups.journal)
            self._groups.journal = Journal()  # restarts at step 0, so earlier steps are not comparable
        self.restarts += len(self._groups.start_missing())

    def _first_commit(self, name: str) -> float | None:
        """For its current process."""
        commits = self._groups.journal.commits(name, self._groups.started[name], 1)
        return commits[0].time if commits else None

    def _refused(self, name: str) -> int:
        """Batches that its current process wasted since it began training."""
        first = self._first_commit(name)
        if first is None:
            return 0
        return sum(not attempt.committed for attempt in self._groups.journal.since(name, first))


class TorchrunRanks(Job):
    """A plain DDP job. When a rank exits, torchrun restarts all ranks, and they load the last checkpoint."""

    def __init__(self, folder: Path, workload: Workload) -> None:
        folder.mkdir(parents=True)
        self.names = tuple(f"rank_{rank}" for rank in range(GROUPS))
        self.absences: list[Absence] = []
        self.restarts = self.own_deaths = self.total_losses = 0
        self.deaths: list[str] = []
        self._folder, self._workload = folder, workload
        self._lock = threading.Lock()
        self._present: dict[str, _Rank] = {}
        self._steps: dict[int, Committed] = {}
        self._rolled_back = 0

    def __enter__(self) -> TorchrunRanks:
        options = {
            "workload": asdict(self._workload),
            "checkpoint": str(self._folder / "checkpoint.pt"),
            "checkpoint_every": CHECKPOINT_EVERY,
        }
        command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--max-restarts=1000"]
        command += [
            f"--nproc-per-node={GROUPS}",
            "-m",
            "benchmarks.goodput.checkpoint_worker",
            json.dumps(options),
        ]
        # By default, torchrun's store keeps the dead ranks' addresses across a restart, and gloo hangs.
        own_store = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        env = environment([ROOT, ROOT / "scripts"], **own_store)
        self._torchrun = Worker("torchrun", command, env, self._folder / "torchrun.log", on_line=self._take)
        return self

    def __exit__(self, *error: object) -> None:
        self._torchrun.end()  # its ranks share its channel, and exit when that closes
        for rank in self._present.values():
            rank.close()

    def in_sync(self, name: str) -> bool:
        with self._lock:
            rank = self._present.get(name)
            return rank is not None and rank.in_sync is not None and rank.alive()

    def kill(self, name: str) -> None:
        with self._lock:
            self.absences.append(Absence(name, time.monotonic()))
            self._present[name].kill()

    def tend(self) -> None:
        """See ``Job``. torchrun itself restarts the ranks.

        Raises:
            ChildFailed: torchrun exited.
        """
        if not self._torchrun.alive:
            status = self._torchrun.process.returncode
            raise ChildFailed(f"torchrun ended with status {status}, see {self._torchrun.log}")
        with self._lock:
            for absence in self.absences:
                rank = self._present[absence.replica_id]
                if rank.ready > absence.killed and absence.in_sync is None:
                    absence.ready, absence.in_sync = rank.ready, rank.in_sync

    def steps(self) -> list[Committed]:
        """See ``Job``. Excludes steps rolled back and not yet redone."""
        with self._lock:
            return list(self._steps.values())

    def batches_lost(self) -> int:
        """See ``Job``: those that were rolled back."""
        return self._rolled_back

    def digests(self) -> tuple[int, int] | None:
        """Nothing can differ: all ranks load one file."""
        return None

    def compared_since(self, moment: float) -> bool:
        """Nothing to wait for."""
        return True

    def pids(self) -> list[int]:
        with self._lock:
            ranks = [rank.pid for rank in self._present.values() if rank.alive()]
        return [self._torchrun.process.pid, *ranks]

    def _take(self, line: dict[str, Any]) -> None:
        name = f"rank_{line.pop('rank')}"
        with self._lock:
            if "ready" in line:
                self._started(name, line)
                return
            rank = self._present[name]
            if rank.in_sync is None:
                rank.in_sync = line["time"]
            self._steps.setdefault(line["step"], Committed(line["time"], line["participants"]))

    def _started(self, name: str, line: dict[str, Any]) -> None:
        before = self._present.get(name)
        if before is not None:
            self.restarts += 1
            self.own_deaths += not before.killed
            before.close()
        self._present[name] = _Rank(line["pid"], line["ready"])
        for step in [step for step in self._steps if step > line["step"]]:
            self._rolled_back += self._steps.pop(step).participants


class _Rank:
    """A rank's process, a child of torchrun. Held by a file descriptor, because its pid may be reused."""

    def __init__(self, pid: int, ready: float) -> None:
        self.pid, self.ready = pid, ready
        self.in_sync: float | None = None
        """Its first commit."""
        self.killed = False
        try:
            self._handle = open_pidfd(pid)
        except ProcessLookupError:
            self._handle = -1

    def alive(self) -> bool:
        """Whether it is running."""
        return self._handle >= 0 and not connection.wait([self._handle], 0)

    def kill(self) -> None:
        """SIGKILL."""
        self.killed = True
        with contextlib.suppress(ProcessLookupError):
            if self.alive():
                os.kill(self.pid, signal.SIGKILL)

    def close(self) -> None:
        """Release it."""
        if self._handle >= 0:
            os.close(self._handle)
