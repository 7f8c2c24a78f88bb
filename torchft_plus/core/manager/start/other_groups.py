"""Decides whether a job without a Lighthouse address is meant to have several groups. Pure.

If such a job ran alone, each group would train a model of its own and write it to the same place. So doubt means yes.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

ONLY_GROUP = "only_group_0"
"""The replica id of a script that runs alone."""
_GROUPS = "NUM_REPLICA_GROUPS"
_OF_A_RUN = (
    *("REPLICA_ID", "REPLICA_GROUP_ID", "TORCHFT_PLUS_LAUNCHED", "TORCHFT_PLUS_INCARNATION"),
    *("TORCHFT_PLUS_JOB_ID", "TORCHFT_PLUS_RUN", "TORCHFT_PLUS_WORKER"),
)
_OF_AN_ARRAY = (
    *("SLURM_ARRAY_TASK_ID", "SLURM_HET_SIZE", "JOB_COMPLETION_INDEX"),
    *("PBS_ARRAY_INDEX", "PBS_ARRAYID", "AWS_BATCH_JOB_ARRAY_INDEX"),
)
_INDEXES_FROM_ONE = ("LSB_JOBINDEX", "SGE_TASK_ID")
"""These are 0 or a word in a job that is no array."""
_TASK_COUNTS = ("SLURM_NTASKS", "SLURM_STEP_NUM_TASKS", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE")
_HOST_COUNTS = ("SLURM_JOB_NUM_NODES", "SLURM_NNODES", "SKYPILOT_NUM_NODES", "AWS_BATCH_JOB_NUM_NODES")


def sign_of_other_groups(env: Mapping[str, str], world_size: int) -> str:
    """Return what in the environment suggests more groups than this one of ``world_size`` ranks, or an empty string."""
    # An empty TORCHFT_LIGHTHOUSE is a lookup that failed, and a similar name is a typo or a Lighthouse's own setting.
    names = [name for name in env if name in _OF_A_RUN or re.match("TORCHFT.*LIGHTHOUSE", name)]
    if names or env.get(_GROUPS, "1") != "1":
        name = min(names, default=_GROUPS)
        return f"{name} is {env[name]!r}"
    if _GROUPS in env:
        return ""  # It is 1, which overrides what the scheduler suggests.
    sign = next(_signs_of_scheduler(env, world_size), "")
    if not sign:
        return ""
    return f"{sign} (if this job has only one group, set {_GROUPS}=1)"


def _signs_of_scheduler(env: Mapping[str, str], world_size: int) -> Iterator[str]:
    def count(name: str) -> int:
        text = env.get(name, "")
        return int(text) if text.isdecimal() else 0

    yield from (f"{name} is {env[name]!r}" for name in _OF_AN_ARRAY if name in env)
    yield from (f"{name} is {env[name]!r}" for name in _INDEXES_FROM_ONE if count(name))
    # The scheduler starts either each torchrun, which sets GROUP_WORLD_SIZE, or each rank.
    torchruns = count("GROUP_WORLD_SIZE")
    hosts = torchruns or world_size // (count("LOCAL_WORLD_SIZE") or 1)
    for names, most in ((_TASK_COUNTS, torchruns or world_size), (_HOST_COUNTS, hosts)):
        for name in names:
            if count(name) > most:
                yield f"{name} is {env[name]}, but this torch.distributed job covers only {most} of them"
    # A StatefulSet or a training operator numbers its pods.
    if "KUBERNETES_SERVICE_HOST" in env and hosts == 1 and re.search(r"-\d{1,4}$", env.get("HOSTNAME", "")):
        yield f"the pod {env['HOSTNAME']} is one of a numbered set"
