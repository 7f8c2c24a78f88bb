"""Runs SLURM's commands."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from torchft_plus.core.config import ConfigError

# Without --overlap, a step waits for the CPUs of the others, and of a predecessor that SLURM may still list.
STEP_OPTIONS = (
    "--nodes=1",
    "--ntasks=1",
    "--overlap",
    "--mpi=none",
    "--cpu-bind=none",
    "--export=ALL",
    "--input=none",
)
SITE_VARIABLES = "SLURM_(CONF|CONF_SERVER|CLUSTERS|WORKING_CLUSTER|JWT|SACK_.*)"
"""Matches the variables by which SLURM's commands find the controller and authenticate. ``grep -E`` reads it too."""
_PREFIXES = ("SLURM_", "SRUN_", "SQUEUE_", "SINFO_", "SCANCEL_")


def without_job(environment: Mapping[str, str]) -> dict[str, str]:
    """Drop the variables from which ``srun`` would inherit the resource requests of the launcher's own job."""
    kept = {
        name: value
        for name, value in environment.items()
        if not name.startswith(_PREFIXES) or re.fullmatch(SITE_VARIABLES, name)
    }
    clusters = kept.get("SLURM_CLUSTERS", "")
    # Given several clusters, scontrol fails, and srun looks for the job only on the first.
    if ("," in clusters or clusters == "all") and (own := environment.get("SLURM_CLUSTER_NAME")):
        kept["SLURM_CLUSTERS"] = own
    return kept


def query(words: Sequence[str], environment: Mapping[str, str], job: str, limit_s: float) -> str:
    """Return the output of a command that concerns ``job``, which may be empty. Raises ConfigError."""
    try:
        done = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=limit_s)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f'launch.backend is "slurm", but {words[0]} could not be run: {error}.') from error
    if done.returncode:
        message = " ".join(done.stderr.split())
        subject = f" for SLURM job {job}" if job else ""
        raise ConfigError(f"{words[0]} failed{subject}: {message}.")
    return done.stdout.strip()


def detach_step(argument: str) -> None:
    """End the ``srun`` that has this unique argument, and leave its step running.

    When a job ends, SLURM may send SIGTERM to all its processes, which ``srun`` answers by killing its step. A fork of
    ``srun`` does the same when that dies, so both are stopped first. An earlier launcher may have started them.
    """
    pids: list[int] = []
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if os.fsencode(argument) in (entry / "cmdline").read_bytes().split(b"\0"):
                pids.append(int(entry.name))
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in sorted(pids, reverse=True):
            with contextlib.suppress(OSError):
                os.kill(pid, number)
