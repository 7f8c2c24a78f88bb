"""``torchft-plus slurm``: the batch script of a run (docs/clusters/slurm.md)."""

from __future__ import annotations

import hashlib
import math
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from torchft_plus.core.config import RunFile
from torchft_plus.core.config.paths import for_shell, if_path_for_shell
from torchft_plus.core.config.strict_table import parse_overrides
from torchft_plus.tools.render.slurm_scripts import ONE_JOB, ONLY_ONCE, TWO_JOBS

NO_PROGRESS = 3
"""The exit status of ``commands.chain`` if the chain should end."""
WARNING_S = 300
"""The default of ``--warning-s``."""


@dataclass(frozen=True, slots=True)
class SlurmOptions:
    """See ``torchft-plus slurm --help``."""

    minutes: int
    warning_s: int
    links: int
    for_hosts: Sequence[str]
    for_launcher: Sequence[str]
    check: bool = True
    two_jobs: bool = False


def saves(run: RunFile) -> bool:
    """Return whether TorchTitan's ``checkpoint.enable`` is set, by the file or by its last override."""
    enabled = bool(run.training.get("checkpoint", {}).get("enable"))
    for section, key, text in parse_overrides(run.trainer_arguments):
        if section == "checkpoint" and key in ("enable", "no_enable"):
            enabled = key == "enable" and (text or "true").lower() == "true"
    return enabled


def _directive(option: str) -> str:
    """Quote an option's value for an ``#SBATCH`` line, which sbatch splits at spaces and ends at a ``#``."""
    flag, value = cast(re.Match[str], re.match(r"(--[\w-]*(?:=| *)|-\w? *)(.*)", option)).groups()
    plain = r"""[^\s"'\\#]"""
    is_quoted = re.fullmatch(r""""[^"\\]*"|'[^'\\]*'""", value)
    # Several options in one, as in "--partition=gpu --qos high", stay several.
    if is_quoted or re.fullmatch(rf"{plain}*( +-{plain}+( +(?!-){plain}+)?)*", value):
        return option
    return flag + '"' + re.sub(r'["\\]', r"\\\g<0>", value) + '"'


def _unless_given(default: str, options: Sequence[str]) -> list[str]:
    """Return a default memory request, unless the user gave one: SLURM refuses two kinds together."""
    return (
        []
        if any(re.search(r"(^|\s)--mem(-per-[cg]pu)?([=\s]|$)", option) for option in options)
        else [default]
    )


def _request_for_hosts(run: RunFile, options: SlurmOptions) -> list[str]:
    layout = run.worker_layout
    return [
        "--no-kill",
        "--exclusive",
        f"--nodes={run.launch.host_count + len(layout.host_names)}",
        f"--time={options.minutes}",
        # Even an exclusive job gets only the default memory, unless it asks for all of it with --mem=0.
        *_unless_given("--mem=0", options.for_hosts),
        *[f"--gpus-per-node={layout.most_gpus}"] * bool(layout.most_gpus),
        *options.for_hosts,
    ]


def _request_for_launcher(options: SlurmOptions) -> list[str]:
    size = ["--nodes=1", "--ntasks=1", "--cpus-per-task=2", f"--time={options.minutes}"]
    return [*size, *_unless_given("--mem=4G", options.for_launcher), *options.for_launcher]


def _array(words: Sequence[str]) -> str:
    return f"( {shlex.join(words)} )"


def _identity(run: RunFile, directory: Path) -> str:
    """Return what tells this run from others of its name. Its rehearsal writes the same files, so it has the same."""
    launch = run.launch
    overrides = [one for one in parse_overrides(run.trainer_arguments) if one[:2] != ("launch", "rehearse")]
    settings = (run.training, run.fault_tolerance.autosave, launch.command, launch.env, overrides)
    parts = (str(directory), str(directory / run.path), settings)
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


def batch_script(run: RunFile, name: str, python: str, directory: Path, options: SlurmOptions) -> str:
    """Return the script for ``sbatch``. ``python`` and ``directory`` must be the same on all nodes."""
    launch = run.launch
    arguments = [str(run.path), *run.trainer_arguments]
    if launch.runs_titan and saves(run):
        arguments += ["--fault_tolerance.checkpoint_on_sigterm", "true"]
    folder = launch.folder or f"outputs/{name}"
    own = [f"--folder={folder}", f"--max-jobs={options.links}", *["--check"] * options.check]
    if launch.patch_trainers and not run.fault_tolerance.autosave:
        own.append("--share-autosave")
    variables = {"run": _array(arguments), "python": shlex.quote(python)}
    # Only a launcher in a job of its own can request more nodes.
    if options.two_jobs or options.for_launcher or launch.max_replicas:
        body = TWO_JOBS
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
        body = ONE_JOB
        request = _request_for_hosts(run, options)
        if launch.cluster.host_python:
            variables["python"] = for_shell(launch.cluster.host_python)
        variables["srun"] = f"({' '.join(map(if_path_for_shell, launch.cluster.srun_options))})"
        variables["folder"] = for_shell(folder)
    variables["options"] = _array(own)
    variables["identity"] = _identity(run, directory)
    common = [f"--job-name={name}", f"--signal=B:USR1@{options.warning_s}", "--requeue", "--open-mode=append"]
    lines = [
        "#!/bin/bash",
        *(f"#SBATCH {_directive(option)}" for option in (*common, *request)),
        f"cd {shlex.quote(str(directory))} || exit 1",
        *(f"{key}={value}" for key, value in variables.items()),
        "job=$SLURM_JOB_ID",
        "export TORCHFT_PLUS_CHAIN=${TORCHFT_PLUS_CHAIN:-$job}",
    ]
    return "\n".join([*lines, ONLY_ONCE, body])
