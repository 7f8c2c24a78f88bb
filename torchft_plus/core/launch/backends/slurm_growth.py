"""Gets more nodes for a run that was scaled up. SLURM cannot enlarge a running job, so each node is a job of its own.

A job copies the first allocation's options in ``_INHERITED``, and its remaining time. Once the run has been scaled, a group
that has lost a node and finds no spare gets such a job too, if it starts within ``launch.host_wait_s``.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable

from lighthouse.common.deadlines import launcher as deadlines
from torchft_plus.core.config import ConfigError
from torchft_plus.core.loggers import get_logger

logger = get_logger("core.launch.backends.slurm_growth", former="launch.backends.slurm_growth")

_POLL_S, _BACKOFF_S = 2.0, 30.0
_INHERITED = {
    "Partition": "--partition",
    "Account": "--account",
    "QOS": "--qos",
    "Reservation": "--reservation",
    "Features": "--constraint",
    "MinMemoryNode": "--mem",
    "TresPerNode": "--gres",
}
_HOLD = (
    "while sleep 30; do jobs=$(squeue --noheader --me --format=%A) || continue;"
    ' echo "$jobs" | grep -qx {job} || exit 0; done'
)
"""Holds a node until the run's first allocation has ended, even if the launcher is killed."""


def inherited_options(description: str) -> list[str]:
    """Return the ``sbatch`` options that request a node like those in the output of ``scontrol show job``."""
    options: list[str] = []
    for key, flag in _INHERITED.items():
        if (found := re.search(rf"(?:^|\s){key}=(\S+)", description)) and found[1] != "(null)":
            value = re.sub("gres[:/]", "", found[1]).replace("=", ":") if flag == "--gres" else found[1]
            options.append(f"{flag}={value}")
    return options


class ExtraNodes:
    """Submits and cancels the jobs, on its own thread. They are found by name, so the next launcher takes them over.

    Args:
        job: The ID of the run's first allocation.
        query: Runs a SLURM command, within ``limit_s`` if given, and returns its output. Raises ConfigError.
    """

    def __init__(self, job: str, query: Callable[..., str]) -> None:
        self._job, self._query, self._name = job, query, f"torchft-plus-more-{job}"
        self._jobs = self._list()
        """Maps each job to its node, or to "" while it is pending."""
        self._cancelled: frozenset[str] = frozenset()
        self.wanted = len(self._jobs)
        """How many jobs there should be, running or pending."""
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._keep, name="slurm", daemon=True)
        self._thread.start()

    def granted(self) -> dict[str, str]:
        """Return the nodes, each with its job."""
        return {node: job for job, node in self._jobs.items() if node and job not in self._cancelled}

    def cancel(self, job: str) -> None:
        """Give a node back."""
        self.wanted -= 1
        self._cancelled |= {job}

    def close(self, keep_jobs: bool) -> None:
        """Stop the thread, and cancel all jobs unless ``keep_jobs`` is set."""
        self._closing.set()
        self._thread.join(deadlines.RELEASE_HOSTS.s)
        if not keep_jobs and (self._jobs or self.wanted):
            try:
                own = (f"--user={os.getuid()}", f"--name={self._name}")
                self._query("scancel", *own, limit_s=deadlines.RELEASE_HOSTS.s)
            except ConfigError as error:
                logger.warning("The jobs named %s end with job %s: %s", self._name, self._job, error)

    def _list(self) -> dict[str, str]:
        words = (
            "--noheader",
            "--me",
            f"--name={self._name}",
            "--states=PENDING,CONFIGURING,RUNNING,SUSPENDED",
        )
        rows = (line.split() for line in self._query("squeue", *words, "--format=%A %T %N").splitlines())
        return {job: "".join(node) if state in ("RUNNING", "SUSPENDED") else "" for job, state, *node in rows}

    def _keep(self) -> None:
        delay_s = _POLL_S
        while not self._closing.wait(delay_s):
            try:
                if self._jobs or self.wanted:
                    self._reconcile()
                delay_s = _POLL_S
            except ConfigError as error:
                logger.warning("The launcher cannot change the run's nodes, and keeps trying: %s", error)
                delay_s = _BACKOFF_S

    def _reconcile(self) -> None:
        jobs = self._jobs = self._list()
        kept = [job for job in jobs if job not in self._cancelled]
        pending, lacking = sorted((job for job in kept if not jobs[job]), key=int), self.wanted - len(kept)
        if unwanted := [*(jobs.keys() - kept), *(pending[lacking:] if lacking < 0 else ())]:
            self._query("scancel", *unwanted)
        if lacking <= 0:
            return
        options = inherited_options(self._query("scontrol", "--oneliner", "show", "job", self._job))
        time_left = self._query("squeue", "--noheader", "--format=%L", "--jobs", self._job)
        own = ("--nodes=1", "--exclusive", "--no-requeue", "--output=/dev/null", f"--job-name={self._name}")
        for _ in range(lacking):
            if not self._closing.is_set():
                hold = _HOLD.format(job=self._job)
                job = self._query(
                    "sbatch", "--parsable", *own, *options, f"--time={time_left}", f"--wrap={hold}"
                )
                self._jobs = self._jobs | {job.partition(";")[0]: ""}
