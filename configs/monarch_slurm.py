"""Trains a run file with one Monarch ``SlurmJob`` for each replica group (docs/clusters/hosts.md).

    python monarch_slurm.py my_run.toml [--section.key=value ...]

Run it on a machine that can submit jobs, and that the nodes can reach. A failed process is restarted in its job.
A job that is lost or keeps failing is replaced, while the other groups train on.
"""

import sys

from monarch.job import SlurmJob

from torchft_plus import run_job

NODES_PER_GROUP = 1


def job_for(group: int) -> SlurmJob:
    """Return a new job. Add what your site needs, such as ``partition``, ``gpus_per_node`` and ``time_limit``."""
    return SlurmJob(
        meshes={"group": NODES_PER_GROUP},
        python_exe=sys.executable,
        job_name=f"group{group}",
        log_dir="outputs/slurm",
    )


if __name__ == "__main__":
    file, *overrides = sys.argv[1:]
    verdict = run_job(file, [f"--launch.hosts_per_replica={NODES_PER_GROUP}", *overrides], hosts=job_for)
    sys.exit(verdict.exit_code)
