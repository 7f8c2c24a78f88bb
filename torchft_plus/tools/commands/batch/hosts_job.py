"""The job that holds the groups' nodes. It is no batch job, which would depend on one of them."""

from __future__ import annotations

import contextlib
import math
import os
import re
import select
import subprocess
import threading
import time
import uuid
import zlib

from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends.slurm_commands import STEP_OPTIONS, detach_step, query
from torchft_plus.core.launch.backends.slurm_growth import extra_jobs_pattern
from torchft_plus.core.launch.backends.slurm_status import expand_nodes
from torchft_plus.tools.commands.batch import decisions
from torchft_plus.tools.commands.batch.decisions import Job

_SLURM_CONTROLLER_S = 300.0
"""The wait for SLURM's controller, before and after a launcher in a job of its own."""
_RETRY_EVERY_S = 5.0
_GUARD_EVERY_S = 300.0
# These are for the shell, because the nodes may have no Python outside a container.
_DRAIN = """\
trap '' TERM
jobs_in() {{ listed=$(squeue --noheader --all --me --states="$1" --format='%A %j') || return 1
    echo "$listed" | grep -E '^({hosts} .*|[0-9]+ {extra_jobs})$' | cut -d' ' -f1; }}
cancel() {{ jobs=$(jobs_in "$1") || return 1; shift; [ -z "$jobs" ] || scancel "$@" $jobs; }}
agents() {{ jobs=$(jobs_in RUNNING,SUSPENDED) || return 1
    [ -n "$jobs" ] || return 0
    steps=$(for job in $jobs; do scontrol --all --oneliner show step $job || exit 1; done) || return 1
    echo "$steps" | grep -q ' Name=guard ' || return 1
    echo "$steps" | grep -v ' Name=guard ' | grep -oE '^StepId=[0-9]+[.][0-9]+' | cut -d= -f2; }}
tell() {{ if left=$(agents); then [ -z "$left" ] || scancel --signal=TERM $left || :; else cancel RUNNING --signal=TERM; fi; }}
has_saved() {{ left=$(agents) && [ -z "$left" ]; }}
end=$(($(date +%s) + {grace_s}))
is_late() {{ [ "$(date +%s)" -ge $end ]; }}
until tell || is_late; do sleep 3; done
end=$(($(date +%s) + {grace_s}))
until has_saved || is_late; do sleep 3; done
until cancel PENDING,CONFIGURING,RUNNING,SUSPENDED; do sleep 3; done
"""
"""Signals the agents, and cancels the run's jobs once they have exited.

A site may hide steps, so a list counts only if it has a guard. Otherwise the groups get all of their time, and the signal
goes to whole jobs. That is the second choice, because it also ends SLURM's own step "extern". A failed ``scancel`` of steps is
not repeated: it may have reached them, and a second SIGTERM could end a script's save.
"""
_AWAIT_END = """\
trap '' USR1 USR2; trap : TERM
grep -qsx {process} /proc/[0-9]*/comm && {{ echo; exit; }}
printf {process} >/proc/$$/comm; echo; exec >/dev/null 2>&1
while :; do
    sleep 20 & wait $! || kill $!
    jobs=$(squeue --noheader --all --me --format='%A %T') || continue
    echo "$jobs" | grep -qx '{hosts} COMPLETING' && exit
    echo "$jobs" | grep -q '^{job} ' || break
done
"""
"""Waits until the batch job has left the queue. It outlasts the SIGTERM of a drain, but not that of its own job's end.

It takes a name as a process, by which a second guard on the same node finds it and exits.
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
        self._guarding: threading.Thread | None = None
        self._guarded_s = -math.inf
        self._guarded_for: object = None

    def ask(self, *words: str) -> str:
        """Run a SLURM command once."""
        environment = {**os.environ, "SLURM_TIME_FORMAT": "%s"}
        return query(words, environment, self._batch_job, deadlines.SLURM_COMMAND_S)

    def insist(self, *words: str) -> str:
        """Repeat a command while the controller may be restarting. A failed query does not mean "no such job"."""
        end_s = time.monotonic() + _SLURM_CONTROLLER_S
        while time.monotonic() < end_s:
            with contextlib.suppress(ConfigError):
                return self.ask(*words)
            time.sleep(_RETRY_EVERY_S)
        return self.ask(*words)

    def find(self, patiently: bool = True) -> Job | None:
        """Return the job, unless it has ended."""
        return next(iter(self._own_jobs(patiently)), None)

    def is_batch_job_preempted(self) -> bool:
        """Return whether the launcher's job is in the grace time of a preemption."""
        selection = ("--all", "--me", f"--jobs={self._batch_job}")
        listed = self.insist("squeue", "--noheader", *selection, f"--Format={decisions.FIELDS}")
        return any(job.state == "RUNNING" and job.is_preempted for job in map(Job.parse, listed.splitlines()))

    def has_later_start(self, restarts: int) -> bool:
        """Return whether the batch job is running again, after more than ``restarts`` requeues."""
        selection = ("--all", "--me", f"--jobs={self._batch_job}", "--states=RUNNING")
        count = self.insist("squeue", "--noheader", *selection, "--Format=RestartCnt")
        return count.isdecimal() and int(count) > restarts

    def why_never(self, job: Job, own_node: str) -> str:
        """Return why the pending job will stay so for ever, or an empty string."""
        listed = ""
        with contextlib.suppress(ConfigError):  # A site may hide its nodes. The job's reason still counts.
            listed = self.ask(
                "sinfo", "--noheader", "--Node", f"--partition={job.partition}", "--format=%N %s"
            )
        rows = [line.split() for line in listed.splitlines()]
        limits = (sizes.rpartition("-")[2] for _, sizes in rows)
        most = max((int(limit) if limit.isdecimal() else math.inf for limit in limits), default=math.inf)
        return decisions.why_never(job, {node for node, _ in rows}, most, own_node)

    def guard(self, job: Job) -> None:
        """Make the job save and end by itself once the batch job has left the queue. Two nodes watch, as one may fail.

        SLURM kills a cancelled batch job after ``KillWait``, which a save may outlast.
        """
        steps = ""
        with contextlib.suppress(ConfigError):
            steps = self.ask("scontrol", "--all", "--oneliner", "show", "step", job.id)
        guarded = re.findall(r" NodeList=(\S+) .* Name=guard ", steps)
        nodes = expand_nodes(job.nodes)
        for node in {*nodes[:1], *nodes[-1:]}.difference(guarded):
            self._start_guard(job, node)

    def keep_guarded(self, job: Job, is_ending: bool) -> None:
        """Replace lost guards on another thread: now and then, after the loss of a node, and when the batch job ends."""
        occasion = (job.id, job.nodes, is_ending)
        is_due = occasion != self._guarded_for or time.monotonic() >= self._guarded_s + _GUARD_EVERY_S
        if is_due and not (self._guarding and self._guarding.is_alive()):
            self._guarded_for = occasion
            self._guarded_s = time.monotonic()
            self._guarding = threading.Thread(target=self.guard, args=[job], name="guards", daemon=True)
            self._guarding.start()

    def _start_guard(self, job: Job, node: str) -> None:
        # One machine may serve as several nodes, even of several clusters.
        identity = os.fsencode(f"{job.id} {node} {os.getcwd()}")
        process = f"guard-{zlib.crc32(identity):08x}"  # Linux keeps 15 characters.
        script = _AWAIT_END.format(job=self._batch_job, hosts=job.id, process=process) + self._drain(job)
        words = ["srun", f"--jobid={job.id}", f"--nodelist={node}", *STEP_OPTIONS, "--job-name=guard"]
        mark = f"--comment=guard-of-{self.name}-{uuid.uuid4().hex}"
        with subprocess.Popen([*words, mark, "sh", "-c", script], stdout=subprocess.PIPE) as srun:
            assert srun.stdout is not None
            select.select([srun.stdout], [], [], deadlines.SLURM_COMMAND_S)
            detach_step(mark)
            srun.kill()

    def drain(self, job: Job) -> None:
        """Make groups that have no launcher save, and then end the job."""
        self.guard(job)
        with contextlib.suppress(ConfigError):
            query(["sh", "-c", self._drain(job)], os.environ, job.id, self._grace_s)

    def release(self) -> None:
        """Cancel the job, if there is one."""
        if jobs := self._own_jobs(patiently=True):
            self.insist("scancel", "--quiet", *(job.id for job in jobs))

    def _drain(self, job: Job) -> str:
        return _DRAIN.format(hosts=job.id, extra_jobs=extra_jobs_pattern(job.id), grace_s=self._grace_s)

    def _own_jobs(self, patiently: bool) -> list[Job]:
        """Return the jobs of this name that have not ended. The option that selects a name differs between releases."""
        ask = self.insist if patiently else self.ask
        listed = ask("squeue", "--noheader", "--all", "--me", f"--Format=Name:|,{decisions.FIELDS}")
        prefix = f"{self.name}|"
        jobs = [
            Job.parse(line.removeprefix(prefix)) for line in listed.splitlines() if line.startswith(prefix)
        ]
        return [job for job in jobs if job.state != "COMPLETING"]
