"""The form ``gone JOB REPLICA [INCARNATION]`` of release 5e2441e, beside today's ``gone REPLICA [INCARNATION]``."""

from __future__ import annotations

import re
from collections.abc import Sequence

from lighthouse.common.command_line import UsageError
from lighthouse.pb import lighthouse_pb2 as pb


def begins_with_job(words: Sequence[str], jobs: Sequence[pb.JobStatus]) -> bool:
    """Return whether the positional arguments of ``gone``, given without ``--job-id``, have the deprecated form.

    Args:
        words: one to three.
        jobs: the Lighthouse's open jobs.

    Raises:
        UsageError: two words fit both forms or neither, so that either reading could declare the wrong process dead.
    """
    if len(words) != 2:
        return len(words) == 3
    first, second = words
    if re.fullmatch(r"[0-9a-f]{32}", second) and all(job.job_id != first for job in jobs):
        return False  # Generated incarnations look like this.
    processes = [peer.process for job in jobs for peer in job.peers]
    if (
        not jobs
    ):  # Today's form needs an open job. The old one also worked for a job that is only in the store.
        return True
    is_job = any(job.job_id == first for job in jobs)
    is_replica = any(process.replica_id == first for process in processes)
    if is_job and is_replica:
        is_job = any(process.replica_id == second for process in processes)
        is_replica = any(
            (process.replica_id, process.incarnation) == (first, second) for process in processes
        )
    if is_job == is_replica:
        raise UsageError(
            f"cannot tell whether {first!r} is a job or a replica: "
            "name the job with --job-id, as in mark-dead --job-id JOB REPLICA [INCARNATION]"
        )
    return is_job
