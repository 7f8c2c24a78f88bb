"""The processes of one row of ``bench kills`` or ``bench dead-nic``."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from argparse import Namespace
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.goodput.jobs import CHECKPOINT_EVERY
from benchmarks.harness.children import ROOT, Child, ChildFailed, environment
from benchmarks.harness.report import counted
from benchmarks.harness.stage import Stage
from benchmarks.systems.groups import TUNED

DEADLINE_S = 600.0
POLL_S = 0.5


@dataclass(frozen=True, slots=True)
class Row:
    """A system and its batch."""

    title: str
    system: str
    batch: str
    micro_batches: int = 1
    spares: int = 0


ROWS = {
    "constant-4": Row("torchft_plus, constant batch, 4 micro-batches a group", "torchft_plus", "constant", 4),
    "constant-1": Row("torchft_plus, constant batch, 1 micro-batch a group", "torchft_plus", "constant"),
    "spare": Row(
        "torchft_plus, constant batch, 1 micro-batch, a hot spare", "torchft_plus", "constant", spares=1
    ),
    "elastic": Row("torchft_plus, elastic batch", "torchft_plus", "elastic"),
    "torchft": Row("torchft, tuned", "torchft", "elastic"),
    "torchrun": Row("torchrun with checkpoints", "torchrun", "constant"),
}


def start_jobs(options: Namespace, stages: ExitStack, has_data_network: bool = False) -> dict[str, Job]:
    """Start the jobs of ``options.rows``, and wait until each trains with all its groups. ``stages`` stops them.

    With ``has_data_network``, the groups reach each other over the caller's ``dead_nic.network.DataNetwork``.
    """
    names = [name for name in options.rows if ROWS[name].system in (*options.systems, "torchrun")]
    jobs: dict[str, Job] = {}
    for name in counted(names, "starting job"):
        stage = stages.enter_context(Stage(options, name, "torchft" if name == "torchft" else "torchft_plus"))
        jobs[name] = Job(stage, ROWS[name], options, has_data_network)
    for job in jobs.values():
        job.next_full_step()
    return jobs


class Job:
    """Starts the row's groups, which ``stage`` stops."""

    def __init__(self, stage: Stage, row: Row, options: Namespace, has_data_network: bool) -> None:
        self.row = row
        self._options = options
        self._folder = stage.folder
        (stage.folder / "commits").touch()
        address = ""
        command = [sys.executable, "-P", "-m", "benchmarks.kills.forker"]
        if row.system == "torchft":
            _, address = stage.lighthouse(1, options.groups, *TUNED["lighthouse_options"])
            command[0] = options.torchft_python
        elif row.system == "torchft_plus":
            command = [
                sys.executable,
                "-m",
                "torchft_plus",
                "run",
                f"--replicas={options.groups + row.spares}",
            ]
            command += [f"--launch.folder={stage.folder / 'run'}", str(Path(__file__).with_name("worker.py"))]
        setup = {
            "folder": str(stage.folder),
            "system": row.system,
            "groups": options.groups,
            "step_s": options.step_seconds,
            "batch": row.batch,
            "micro_batches": row.micro_batches,
            "checkpoint_every": CHECKPOINT_EVERY,
            "lighthouse": address,
            "tuning": TUNED["tuning"],
            "has_data_network": has_data_network,
        }
        # By default, torchrun's store keeps the dead ranks' addresses across a restart, and gloo hangs.
        env = environment(
            [ROOT, ROOT / "scripts"], BENCH_SETUP=json.dumps(setup), TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1"
        )
        self._child = Child(row.title, ["setsid", *command], env, stage.folder / "job.log")
        stage.callback(self._child.end)

    def commits(self) -> list[dict[str, Any]]:
        """Return each group's report of each commit."""
        return [json.loads(line) for line in (self._folder / "commits").read_text().split("\n")[:-1]]

    def next_full_step(self) -> int:
        """Wait for a new step with the whole batch that all groups report, and return it. Raises ChildFailed."""
        began = time.monotonic()
        known = max((line["step"] for line in self.commits()), default=0)
        groups = self._options.groups
        while self._child.alive and time.monotonic() < began + DEADLINE_S:
            steps = [
                line["step"] for line in self.commits() if line["step"] > known and line["batches"] == groups
            ]
            if steps and steps.count(steps[-1]) >= groups + self.row.spares:
                return steps[-1]
            time.sleep(POLL_S)
        raise ChildFailed(f"{self.row.title} does not train with all groups, see {self._child.log}")

    def kill(self, group: int) -> None:
        """Kill the group's process, and delay its successor. Raises ChildFailed if it has none that trains."""
        pid = next(line["pid"] for line in reversed(self.commits()) if line["group"] == group)
        (self._folder / f"back.{group}").write_text(str(time.monotonic() + self._options.restart_seconds))
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            raise ChildFailed(
                f"group {group} of {self.row.title} was down already, see {self._child.log}"
            ) from None
