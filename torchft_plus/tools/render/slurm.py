"""``torchft-plus slurm``: the batch script of a run (docs/clusters/slurm.md)."""

from __future__ import annotations

import hashlib
import math
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from torchft_plus.core.config import RunFile, secret_arguments
from torchft_plus.core.config.front_ends import TORCHTITAN
from torchft_plus.core.config.overrides import parse_overrides
from torchft_plus.core.config.paths import for_shell, if_path_for_shell
from torchft_plus.core.launch.backends.slurm_commands import SITE_VARIABLES
from torchft_plus.tools.render import slurm_options
from torchft_plus.tools.render.slurm_scripts import read_part

NO_PROGRESS = 3
"""The exit status of ``commands.chain`` if the chain should end."""
WARNING_S = 300
"""The default of ``--warning-s``."""
_GRANTED = {
    "--partition": "$SLURM_JOB_PARTITION",
    "--account": "$SLURM_JOB_ACCOUNT",
    "--qos": "$SLURM_JOB_QOS",
    "--reservation": "$SLURM_JOB_RESERVATION",
    "--constraint": '$(squeue -h --all -j "$job" -o %f 2>/dev/null)',
    "--nodes": "$SLURM_JOB_NUM_NODES",
}
"""How a batch script finds out what its job has got for these options."""
_WITHOUT_CHECKPOINT = (
    "cannot survive the loss of its first node, which also runs the launcher: the job then starts again from step 0."
    " Save checkpoints, or pass --two-jobs"
)


@dataclass(frozen=True, slots=True)
class SlurmOptions:
    """See ``torchft-plus slurm --help``."""

    minutes: int
    warning_s: int
    max_jobs: int
    for_hosts: Sequence[str]
    for_launcher: Sequence[str]
    check: bool = True
    two_jobs: bool = False
    has_bucket: bool = False
    """Whether ``launch.folder`` is on a bucket, which cannot hold the files that the script of one job appends to."""


def saves(run: RunFile) -> bool:
    """Return whether TorchTitan's ``checkpoint.enable`` is set, by the file or by its last override."""
    enabled = bool(run.training.get("checkpoint", {}).get("enable"))
    for section, key, text in parse_overrides(run.trainer_arguments):
        if section == "checkpoint" and key in ("enable", "no_enable"):
            enabled = key == "enable" and (text or "true").lower() == "true"
        elif (section, key) == ("", "checkpointer"):
            enabled = (text or "true").lower() == "true"
    return enabled


def _is_one_job(run: RunFile, options: SlurmOptions) -> bool:
    # Only a launcher in a job of its own can request more nodes.
    return not (options.two_jobs or options.for_launcher or run.launch.max_replicas)


def _node_count(run: RunFile) -> int:
    return run.launch.host_count + len(run.worker_layout.host_names)


def has_checkpoints(run: RunFile) -> bool | None:
    """Return whether a new start of the run has something to resume from, or None if only its code can tell."""
    if run.launch.front_end is not TORCHTITAN:
        is_automatic = run.launch.patch_trainers and not run.fault_tolerance.autosave
        return True if is_automatic or run.fault_tolerance.names_autosave else None
    if saves(run):
        return True
    if "run" not in run.training:
        return False
    checkpointer = run.training.get("checkpointer")
    return None if checkpointer is None else checkpointer is not False


def first_node_warning(run: RunFile, options: SlurmOptions) -> str:
    """Return what to tell a user whose run may lose everything with its first node, or an empty string."""
    can_resume = has_checkpoints(run)
    if can_resume or not _is_one_job(run, options) or _node_count(run) == 1:
        return ""
    if can_resume is None:
        return f"unless your code saves and loads checkpoints, this run {_WITHOUT_CHECKPOINT}."
    return f"this run has no checkpoints, so it {_WITHOUT_CHECKPOINT}."


def _grant_checks(options: SlurmOptions) -> list[str]:
    """Return the lines that compare the allocation with ``--for-hosts``, which an argument of sbatch overrides."""
    lines: list[str] = []
    for flag, value in slurm_options.values(options.for_hosts).items():
        is_range = flag == "--nodes" and not value.isdecimal()
        if flag in _GRANTED and value and not is_range:
            # Sites often rewrite the other options, so those get only a warning.
            refusal = " || exit 2" if flag == "--partition" else ""
            lines.append(f'granted {flag} {shlex.quote(value)} "{_GRANTED[flag]}"{refusal}')
    return ["", read_part("compare_grant"), *lines] if lines else []


def _request_for_hosts(run: RunFile, options: SlurmOptions) -> list[str]:
    request = ["--no-kill", "--exclusive", f"--nodes={_node_count(run)}", f"--time={options.minutes}"]
    # SLURM refuses two kinds of request for memory, or for GPUs, so the user's replaces ours.
    if not slurm_options.asks_for_memory(options.for_hosts):
        request.append("--mem=0")  # Otherwise even an exclusive job gets only the default memory.
    gpus = run.worker_layout.most_gpus
    if gpus and not slurm_options.asks_for_gpus(options.for_hosts):
        request.append(f"--gpus-per-node={gpus}")
    return [*request, *options.for_hosts]


def _request_for_launcher(options: SlurmOptions) -> list[str]:
    request = ["--nodes=1", "--ntasks=1", "--cpus-per-task=2", f"--time={options.minutes}"]
    if not slurm_options.asks_for_memory(options.for_launcher):
        request.append("--mem=4G")
    return [*request, *options.for_launcher]


def _array(words: Sequence[str]) -> str:
    return f"( {shlex.join(words)} )"


def _identity(run: RunFile, directory: Path) -> str:
    """Return what tells this run from others of its name. Its rehearsal writes the same files, so it has the same."""
    launch = run.launch
    of_rehearsal = {("launch", key) for key in ("rehearse", "stock_command", "compare_with_stock")}
    overrides = [one for one in parse_overrides(run.arguments) if one[:2] not in of_rehearsal]
    settings = (run.training, run.fault_tolerance.autosave, launch.command, launch.env, overrides)
    parts = (str(directory), str(directory / run.path), settings)
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


def _reading_secrets(file: Path) -> list[str]:
    """Return the lines that put the secret overrides into the environment, by builtins alone."""
    return [
        f"{secret_arguments.VARIABLE}=$(<{shlex.quote(str(file))}) || exit 2",
        f"export {secret_arguments.VARIABLE}",
    ]


def batch_script(
    run: RunFile,
    name: str,
    python: str,
    directory: Path,
    options: SlurmOptions,
    secret_file: Path | None = None,
) -> str:
    """Return the script for ``sbatch``.

    ``python``, ``directory`` and ``secret_file``, which has the run's secret overrides, must be the same on all nodes.
    """
    launch = run.launch
    arguments = [str(run.path), *run.trainer_arguments]
    if launch.front_end is TORCHTITAN and saves(run):
        arguments += ["--fault_tolerance.checkpoint_on_sigterm", "true"]
    folder = launch.folder or f"outputs/{name}"
    own = [f"--folder={folder}", f"--max-jobs={options.max_jobs}", *["--check"] * options.check]
    if launch.patch_trainers and not run.fault_tolerance.autosave:
        own.append("--share-autosave")
    variables = {"run": _array(arguments), "python": shlex.quote(python)}
    if not _is_one_job(run, options):
        body = ["", read_part("two_jobs")]
        request = _request_for_launcher(options)
        grace_s = math.ceil(launch.stop_grace_s + run.fault_tolerance.busy_timeout_ms / 1000)
        own += [
            f"--name={name}",
            f"--minutes={options.minutes}",
            f"--warning-s={options.warning_s}",
            f"--grace-s={grace_s}",
        ]
        variables["salloc"] = _array(_request_for_hosts(run, options))
    else:
        body = [*_grant_checks(options), "", read_part("one_job")]
        request = _request_for_hosts(run, options)
        if launch.cluster.host_python:
            variables["python"] = for_shell(launch.cluster.host_python)
        variables["srun"] = f"({' '.join(map(if_path_for_shell, launch.cluster.srun_options))})"
        variables["folder"] = for_shell(f"outputs/{name}" if options.has_bucket else folder)
        variables["site_variables"] = shlex.quote(SITE_VARIABLES)
    variables["options"] = _array(own)
    variables["identity"] = _identity(run, directory)
    common = [f"--job-name={name}", f"--signal=B:USR1@{options.warning_s}", "--requeue", "--open-mode=append"]
    warning = first_node_warning(run, options)
    lines = [
        "#!/bin/bash",
        *(f"#SBATCH {slurm_options.directive(option)}" for option in (*common, *request)),
        *[f"# Note: {warning}"] * bool(warning),
        f"cd {shlex.quote(str(directory))} || exit 1",
        *(f"{key}={value}" for key, value in variables.items()),
        *(_reading_secrets(secret_file) if secret_file else ()),
        "job=$SLURM_JOB_ID",
        # The submitting shell may have named other clusters than the one on which the job has landed.
        '[ -z "${SLURM_CLUSTERS:-}" ] || SLURM_CLUSTERS=${SLURM_CLUSTER_NAME:-$SLURM_CLUSTERS}',
        "export TORCHFT_PLUS_CHAIN=${TORCHFT_PLUS_CHAIN:-$job}",
    ]
    return "\n".join([*lines, "", read_part("only_once"), *body, ""])
