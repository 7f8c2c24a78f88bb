"""What follows from a Monarch worker that is a task of a SLURM job step. Pure.

When a job ends, SLURM sends SIGTERM to its processes and gives them ``KillWait`` to exit. But it kills what is left of a
step as soon as the step's task has exited, which Monarch's worker does at once. So an agent needs a step of its own to save.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from torchft_plus.core.launch.backends.slurm_commands import STEP_OPTIONS

_CONTAINER_VARIABLES = ("APPTAINER_CONTAINER", "SINGULARITY_CONTAINER", "ENROOT_PID")
_GPU_VARIABLES = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
_SCRIPT = f"""\
if [ "{"/".join(f"${name}" for name in _GPU_VARIABLES)}" != "$0" ]; then
    echo "a new job step has other GPUs than Monarch's worker"
    exit 1
fi
exec "$@"
"""
"""Takes the worker's GPUs and the agent's command."""

REMEDY = (
    "Pass run_job a function that returns one job for each group, or give the SlurmJob"
    ' slurm_args=["--no-kill"] and submit it with SLURM_NO_KILL=set and SLURM_KILL_BAD_EXIT=0'
    " (docs/reference/launcher.md)."
)


@dataclass(frozen=True, slots=True)
class WorkerStep:
    """The job step in which a worker runs."""

    job: str
    step: str
    node: str
    """SLURM's name for the worker's node."""
    node_count: int
    has_whole_node: bool
    """Whether a new step on the node would stand in for this worker alone, and in the same environment."""
    survives_node: bool
    """Whether a variable has given ``srun`` the option ``--no-kill``."""
    kill_on_bad_exit: str
    """The variable that has given ``srun`` this option, or an empty string."""


def step_of(environment: Mapping[str, str]) -> WorkerStep | None:
    """Return the step of the process that has this environment, if it is in one."""
    names = ("SLURM_JOB_ID", "SLURM_STEP_ID", "SLURMD_NODENAME", "SLURM_STEP_NUM_NODES")
    if not all(environment.get(name) for name in names):
        return None
    is_only_task = environment.get("SLURM_STEP_NUM_TASKS") == environment["SLURM_STEP_NUM_NODES"]
    is_in_container = any(name in environment for name in _CONTAINER_VARIABLES)
    return WorkerStep(
        job=environment["SLURM_JOB_ID"],
        step=environment["SLURM_STEP_ID"],
        node=environment["SLURMD_NODENAME"],
        node_count=int(environment["SLURM_STEP_NUM_NODES"]),
        has_whole_node=is_only_task and not is_in_container,
        survives_node=environment.get("SLURM_NO_KILL", "off").lower() not in ("off", "no"),
        kill_on_bad_exit=environment.get("SLURM_KILL_BAD_EXIT", ""),
    )


def in_own_step(
    words: Sequence[str], worker: WorkerStep, environment: Mapping[str, str], log: Path
) -> list[str]:
    """Return the command that runs an agent in a new step, next to the worker that has this ``environment``."""
    gpus = "/".join(environment.get(name, "") for name in _GPU_VARIABLES)
    return [
        *("srun", f"--jobid={worker.job}", f"--nodelist={worker.node}", *STEP_OPTIONS),
        *(f"--job-name={log.stem}", "--open-mode=append", step_argument(log)),
        *("sh", "-c", _SCRIPT, gpus, *words),
    ]


def step_argument(log: Path) -> str:
    """Return the option that only this agent's ``srun`` has. With %t in the name, the node writes the file."""
    return f"--output={str(log.with_suffix('')).replace('%', '%%')}.%t.log"


def dies_with_one_host(worker: WorkerStep, job_text: str, config_text: str) -> bool:
    """Return whether the loss of any one node or worker ends all workers of the step.

    Args:
        worker: The step.
        job_text: The job's batch script and its description by ``scontrol``, as far as they can be read.
        config_text: The output of ``scontrol show config``.
    """
    no_kill = r"[^\n]*\s(--no-kill(?!=off)|-k)\b"
    job_survives_node = re.search(rf"(#SBATCH|\bsbatch|\bsalloc)\b{no_kill}", job_text) is not None
    step_survives_node = worker.survives_node or re.search(rf"\bsrun\b{no_kill}", job_text) is not None
    if option := re.search(r"\bsrun\b[^\n]*\s(?:--kill-on-bad-exit=?|-K)(\d?)", job_text):
        survives_worker = option[1] == "0"
    elif worker.kill_on_bad_exit:
        survives_worker = worker.kill_on_bad_exit == "0"
    else:
        survives_worker = re.search(r"KillOnBadExit\s*=\s*(1|[Yy]es)", config_text) is None
    # Without the job's text, the step's setting shows that the user knows of the matter.
    return not ((job_survives_node or not job_text) and step_survives_node and survives_worker)
