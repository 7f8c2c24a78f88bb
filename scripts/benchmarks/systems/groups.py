"""Three replica groups of one variant under one Lighthouse: started, killed and restarted by the bench."""

from __future__ import annotations

import os
import signal
import time
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.harness.children import ChildFailed, Worker
from benchmarks.harness.stage import Stage
from benchmarks.systems.journal import Journal
from benchmarks.systems.workload import Workload
from lighthouse.common.messages import Process
from torchft_plus.core.launch.host.process import parse_exiting
from torchft_plus.core.launch.own_lighthouse.lighthouse_reporter import LighthouseReporter

GROUPS = 3
EXIT_POLL_S = 0.005
"""The launcher's child polling interval."""
EXIT_DEADLINE_S = 10.0


@dataclass(frozen=True, slots=True)
class Variant:
    """A system and its settings."""

    title: str
    system: str
    gradients: str = "ddp"
    report_exit: bool = False
    lighthouse_options: tuple[str, ...] = ()
    tuning: dict[str, float] = field(default_factory=dict)


TUNED: dict[str, Any] = {
    "lighthouse_options": (
        *("--heartbeat_timeout_ms", "1000"),
        *("--quorum_tick_ms", "20"),
        *("--join_timeout_ms", "10000"),
    ),
    "tuning": {
        "process_group_timeout_s": 5.0,
        "timeout_s": 10.0,
        "quorum_timeout_s": 30.0,
        "heartbeat_interval_ms": 50,
    },
}
"""torchft's shortest settings that were found to work."""

VARIANTS = {
    "plus": Variant(
        "torchft_plus, defaults, the launcher reports the exit", "torchft_plus", report_exit=True
    ),
    "plus-unreported": Variant("torchft_plus, defaults, nobody reports the exit", "torchft_plus"),
    "torchft": Variant("torchft, defaults (heartbeat_timeout 5000), its DDP", "torchft"),
    "torchft-allreduce": Variant(
        "torchft, defaults, one manager.allreduce", "torchft", gradients="allreduce"
    ),
    "torchft-tuned": Variant("torchft, tuned (heartbeat_timeout 1000), its DDP", "torchft", **TUNED),
    "torchft-tuned-allreduce": Variant(
        "torchft, tuned, one manager.allreduce", "torchft", gradients="allreduce", **TUNED
    ),
}


class Groups:
    """The processes of a variant: a Lighthouse, which runs at once, and groups, which ``start_missing`` starts.

    Args:
        stage: stops the processes.
        variant: what is run.
        min_replicas: the minimum quorum size.
        workload: what they train.

    Raises:
        ChildFailed: the Lighthouse does not start.
    """

    def __init__(self, stage: Stage, variant: Variant, min_replicas: int, workload: Workload) -> None:
        self.stage, self.variant = stage, variant
        self._min_replicas = min_replicas
        self._start_lighthouse = partial(stage.lighthouse, min_replicas, GROUPS, *variant.lighthouse_options)
        self.lighthouse, self._address = self._start_lighthouse()
        self.names = tuple(f"replica_{index}" for index in range(GROUPS))
        self.workers: dict[str, Worker] = {}
        self.journal = Journal()
        """Receives the groups' reports; replaceable."""
        self.started: dict[str, float] = {}
        """The start time of each group's current process."""
        self.ready: dict[str, float] = {}
        """When it was about to ask for a quorum: imports are done and the model is built."""
        self._workload = workload
        self._starts = 0
        self._incarnations: dict[str, str] = {}
        self._reporter = LighthouseReporter(lambda: self._address, "bench") if variant.report_exit else None
        if self._reporter is not None:
            stage.callback(self._reporter.close)

    def alive(self, replica_id: str) -> bool:
        """Whether it has a running process."""
        return replica_id in self.workers and self.workers[replica_id].alive

    def start_missing(self) -> list[str]:
        """Start and return the groups with no process."""
        missing = [name for name in self.names if not self.alive(name)]
        for name in missing:
            self._start(name)
        return missing

    def kill(self, replica_id: str) -> None:
        """SIGKILL; with ``report_exit`` the exit is reported once it is observed, as a launcher does.

        Raises:
            ChildFailed: it does not die.
        """
        pid = self.workers[replica_id].process.pid
        os.kill(pid, signal.SIGKILL)
        if self._reporter is None:
            return
        end = time.monotonic() + EXIT_DEADLINE_S
        while parse_exiting(Path(f"/proc/{pid}/stat").read_bytes()) is None:
            if time.monotonic() > end:
                raise ChildFailed(f"{replica_id} did not exit after SIGKILL within {EXIT_DEADLINE_S:g} s")
            time.sleep(EXIT_POLL_S)
        self._reporter.report(Process(replica_id, self._incarnations[replica_id]))

    def restart_lighthouse(self) -> None:
        """Restart the dead Lighthouse at its address.

        Raises:
            ChildFailed: it does not listen.
        """
        self.lighthouse.end()
        self.lighthouse, _ = self._start_lighthouse(address=self._address)

    def _start(self, replica_id: str) -> None:
        old = self.workers.get(replica_id)
        if old is not None:
            old.end()
        self._starts += 1
        self._incarnations[replica_id] = f"bench-{self._starts}"
        self.ready.pop(replica_id, None)
        self.started[replica_id] = time.monotonic()
        env = {"TORCHFT_PLUS_INCARNATION": self._incarnations[replica_id]}
        worker = self.stage.worker(replica_id, "systems.trainer", partial(self._take, replica_id), **env)
        self.workers[replica_id] = worker
        worker.send(
            system=self.variant.system,
            replica_id=replica_id,
            lighthouse=self._address,
            tuning=self.variant.tuning,
            gradients=self.variant.gradients,
            min_replicas=self._min_replicas,
            workload=asdict(self._workload),
        )

    def _take(self, replica_id: str, line: dict[str, Any]) -> None:
        if "ready" in line:
            self.ready[replica_id] = line["ready"]
        else:
            self.journal.add(replica_id, line)
