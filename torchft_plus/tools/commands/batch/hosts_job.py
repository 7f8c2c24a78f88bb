"""The job that holds the groups' nodes. It is no batch job, which would depend on one of them."""

from __future__ import annotations

import contextlib
import math
import os
import select
import subprocess
import time

from lighthouse.common.deadlines import launcher as deadlines
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.backends.slurm_commands import STEP_OPTIONS, detach_step, query
from torchft_plus.tools.commands.batch import decisions
from torchft_plus.tools.commands.batch.decisions import Job

_RETRY_EVERY_S = 5.0
# These are for the shell, because the nodes may have no Python outside a container.
_DRAIN = """\
agents() {{ listed=$(squeue --noheader --steps --jobs={hosts} --format='%i %j') || return 0
    echo "$listed" | grep -v ' guard$' | grep -oE '^[0-9]+[.][0-9]+'; }}
scancel --quiet --signal=TERM $(agents)
end=$(($(date +%s) + {grace_s}))
while agents && [ "$(date +%s)" -lt $end ]; do sleep 3; done
scancel {hosts}
"""
_AWAIT_END = """\
trap '' USR1 USR2; echo; exec >/dev/null 2>&1
while sleep 20; do jobs=$(squeue --noheader --all --me --format=%A) || continue; echo "$jobs" | grep -qx {job} || break; done
"""


class HostsJob:
    """It is found by its name, so a requeued batch job takes it over. The methods raise ConfigError if SLURM fails.

    Args:
        run_name: The run's name.
        batch_job: The ID of the launcher's job.
        grace_s: The time that the groups may take to save.
    """

    def __init__(self, run_name: str, batch_job: str, grace_s: int) -> None:
        self.name = f"{run_name}-hosts-{batch_job}"
        self._batch_job = batch_job
        self._grace_s = grace_s

    def ask(self, *words: str) -> str:
        """Run a SLURM command once."""
        environment = {**os.environ, "SLURM_TIME_FORMAT": "%s"}
        return query(words, environment, self._batch_job, deadlines.SLURM_COMMAND.s)

    def insist(self, *words: str) -> str:
        """Repeat a command while the controller may be restarting. A failed query does not mean "no such job"."""
        end_s = time.monotonic() + deadlines.SLURM_CONTROLLER.s
        while time.monotonic() < end_s:
            with contextlib.suppress(ConfigError):
                return self.ask(*words)
            time.sleep(_RETRY_EVERY_S)
        return self.ask(*words)

    def find(self, patiently: bool = True) -> Job | None:
        """Return the job, unless it has ended."""
        return self._find(f"--name={self.name}", patiently)

    def is_batch_job_preempted(self) -> bool:
        """Return whether the launcher's job is in the grace time of a preemption."""
        job = self._find(f"--jobs={self._batch_job}", patiently=True)
        return job is not None and job.state == "RUNNING" and job.is_preempted

    def has_later_start(self, restarts: int) -> bool:
        """Return whether the batch job is running again, after more than ``restarts`` requeues."""
        selection = ("--all", "--me", f"--jobs={self._batch_job}", "--states=RUNNING")
        count = self.insist("squeue", "--noheader", *selection, "--Format=RestartCnt")
        return count.isdecimal() and int(count) > restarts

    def why_never(self, own_node: str) -> str:
        """Return why the job will be pending for ever, or an empty string."""
        job = self.find(patiently=False)
        if job is None or job.state != "PENDING":
            return ""
        listed = self.ask("sinfo", "--noheader", "--Node", f"--partition={job.partition}", "--format=%N %s")
        rows = [line.split() for line in listed.splitlines()]
        limits = (sizes.rpartition("-")[2] for _, sizes in rows)
        most = max((int(limit) if limit.isdecimal() else math.inf for limit in limits), default=math.inf)
        return decisions.why_never(job, {node for node, _ in rows}, most, own_node)

    def guard(self, job: Job) -> None:
        """Make the job save and end by itself once the batch job has left the queue. Two nodes watch, as one may fail.

        SLURM kills a cancelled batch job after ``KillWait``, which a save may outlast.
        """
        script = _AWAIT_END.format(job=self._batch_job) + self._drain(job)
        nodes = self.insist("scontrol", "show", "hostnames", job.nodes).split()
        for node in {nodes[0], nodes[-1]}:
            words = ["srun", f"--jobid={job.id}", f"--nodelist={node}", *STEP_OPTIONS, "--job-name=guard"]
            mark = f"--comment=guard-of-{self.name}-{os.getpid()}"
            with subprocess.Popen([*words, mark, "sh", "-c", script], stdout=subprocess.PIPE) as srun:
                assert srun.stdout is not None
                select.select([srun.stdout], [], [], deadlines.SLURM_COMMAND.s)
                detach_step(mark)
                srun.kill()

    def drain(self, job: Job) -> None:
        """Make groups that have no launcher save, and then end the job."""
        with contextlib.suppress(ConfigError):
            query(["sh", "-c", self._drain(job)], os.environ, job.id, self._grace_s)

    def release(self) -> None:
        """Cancel the job, if there is one."""
        self.insist("scancel", f"--user={os.getuid()}", f"--name={self.name}")

    def _drain(self, job: Job) -> str:
        return _DRAIN.format(hosts=job.id, grace_s=self._grace_s)

    def _find(self, selection: str, patiently: bool) -> Job | None:
        ask = self.insist if patiently else self.ask
        listed = ask("squeue", "--noheader", "--all", "--me", selection, f"--Format={decisions.FIELDS}")
        return next((job for job in map(Job.parse, listed.splitlines()) if job.state != "COMPLETING"), None)
