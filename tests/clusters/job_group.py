"""A stand-in for SkyPilot 0.15's controller of a job group, after ``jobs/controller.py`` and ``backends/task_codegen.py``.

Each start of a task gets new machines, with a new address, home and mount of the bucket. A task is recovered after a status in
its ``recover_on_exit_codes``. When the primary task ends for good, all others are deleted at once.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from cluster_run import TOKEN, ClusterRun
from netns import Network
from slurm_cluster import kill_host
from support import netfs

MACHINES = tuple(f"m{number}" for number in range(10))
# In place of SkyPilot's wait for a cached mount. The launcher has least to upload.
_UPLOAD = 'status=$?\n[ {task} = launcher ] || sleep 3\ntouch ~/uploaded\nexit "$status"'


class JobGroup:
    """Runs the tasks in the run's directory.

    Args:
        run: the run.
        documents: the printed job group. Its tasks have one node each.
        network: has ``MACHINES``.
        bucket: what the machines mount. Without it, each has its own folder "run".
    """

    def __init__(
        self, run: ClusterRun, documents: list[dict], network: Network, bucket: netfs.Server | None = None
    ) -> None:
        self._run = run
        self._header, *tasks = documents
        self._tasks = {task["name"]: task for task in tasks}
        self._network = network
        self._bucket = bucket
        self._unused = list(MACHINES)
        self._shells: dict[str, subprocess.Popen[bytes]] = {}
        self._hosts_file = run.directory / "hosts"
        self.machines: dict[str, str] = {}
        """The last machine of each task."""
        self.statuses: list[tuple[str, int]] = []
        self.status: int | None = None
        """The job's, once it has ended."""
        for name in self._tasks:
            self.start(name)

    def home(self, name: str) -> Path:
        return self._run.directory / self.machines[name]

    def start(self, name: str) -> None:
        assert self._tasks[name]["num_nodes"] == 1
        self.machines[name] = machine = self._unused.pop(0)
        (self.home(name) / "run").mkdir(parents=True)
        self._publish_names()
        mounts = [(self._hosts_file, "/etc/hosts")]
        if self._bucket is None:
            (self._run.directory / "run").mkdir(exist_ok=True)
            mounts.append((self.home(name) / "run", self._run.directory / "run"))
        else:
            mounts.append((self._bucket.mount(machine, cache_s=2, is_bucket=True).path, self._bucket.folder))
        script = "".join(f"mount --bind {shlex.join(map(str, mount))} && " for mount in mounts) + 'exec "$@"'
        commands = self._tasks[name]["run"] + _UPLOAD.format(task=name)
        job = self._header["name"]
        self._shells[name] = self._run.start(
            f"{name}-on-{machine}",
            [
                *self._network.enter(machine),
                "unshare",
                "--mount",
                "sh",
                "-c",
                script,
                "sh",
                "bash",
                "-c",
                commands,
            ],
            HOME=str(self.home(name)),
            PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            TORCHFT_PLUS_TOKEN=TOKEN,
            SKYPILOT_JOBGROUP_NAME=job,
            SKYPILOT_NODE_IPS=self._network.address(machine),
            SKYPILOT_NODE_RANK="0",
            SKYPILOT_NUM_NODES="1",
            SKYPILOT_TASK_ID=f"sky-managed-2026-01-01-00-00-00-000000_{job}_{name}_1-{list(self._tasks).index(name)}",
        )

    def lose(self, name: str) -> float:
        """Delete a task's machine without a notice, and return the time. ``start`` recovers it."""
        since = kill_host(self.machines[name])
        self._shells.pop(name).wait(60)
        return since

    def preempt(self, *names: str) -> None:
        """Run the tasks' hooks, as a deleted pod does. Each must outlast the uploads, and its task must be recovered."""
        homes = [self.home(name) for name in names]
        hooks = []
        for name, home in zip(names, homes, strict=True):
            [hook] = self._tasks[name]["config"]["hooks"]
            assert "preemption" in hook["events"]
            command = ["sh", "-c", f"{hook['run']}test -e ~/uploaded"]
            hooks.append(self._run.start(f"hook-{name}", command, HOME=str(home)))
        self.until(lambda: all(hook.poll() is not None for hook in hooks), "the hooks")
        assert [hook.returncode for hook in hooks] == [0] * len(names)
        self.until(lambda: all(self.home(name) not in homes for name in names), "the recovery")

    def until(self, condition: Callable[[], object], what: str) -> None:
        """Recover or end tasks until the condition holds."""
        self._run.until(lambda: self._look() or condition(), what, 400)

    def end(self) -> int:
        self.until(lambda: self.status is not None, "the job's end")
        return self.status

    def _look(self) -> None:
        for name, shell in list(self._shells.items()):
            if name not in self._shells or (status := shell.poll()) is None:
                continue
            self.statuses.append((name, status))
            self.lose(name)
            if status in self._tasks[name]["resources"]["job_recovery"]["recover_on_exit_codes"]:
                self.start(name)
            elif [name] == self._header["primary_tasks"]:
                self.status = status
                for other in list(self._shells):
                    self.lose(other)

    def _publish_names(self) -> None:
        named = self.machines if self._header["inter_connection"] else {}
        job = self._header["name"]
        lines = (f"{self._network.address(machine)} {name}-0.{job}\n" for name, machine in named.items())
        self._hosts_file.touch()
        with self._hosts_file.open("r+") as file:  # It never shrinks, and must not be empty for a moment.
            file.write(Path("/etc/hosts").read_text() + "\n" + "".join(lines))
