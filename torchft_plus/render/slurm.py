"""``torchft-plus slurm``: the batch script of a run (docs/clusters/slurm.md)."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from torchft_plus.config import RunFile
from torchft_plus.config.strict_table import parse_overrides

OUT_OF_TIME = 128 + 10
"""The launcher's exit status after SIGUSR1."""

_SCRIPT = """\
#!/bin/bash
#SBATCH --job-name={name}
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --time={minutes}
#SBATCH --signal=B:USR1@{warning_s}
#SBATCH --requeue
#SBATCH --open-mode=append
{launcher_options}# This job runs the launcher and the Lighthouse. The groups run in a second job, which has no batch node to lose:
# SLURM never requeues a job that goes on without one. If this job's node fails, its next run adopts the groups.
set -u
cd {directory}
job=$SLURM_JOB_ID
unset $(compgen -e | grep '^SLURM_' | grep -vx SLURM_CONF)

hosts_job() {{ squeue --noheader --me --name={name}-hosts-$job --states="$1" --format=%A; }}
if [ -z "$(hosts_job RUNNING)" ]; then
    for waiting in $(hosts_job PENDING); do scancel "$waiting"; done
    {salloc} --job-name={name}-hosts-$job || exit 1
fi
hosts=$(hosts_job RUNNING)

{launcher} \\
    --launch.backend slurm --launch.slurm_job "$hosts" --launch.adopt true --launch.folder {folder}/"$hosts" &
launcher=$!
trap 'kill -USR1 $launcher' USR1
trap 'kill -TERM $launcher' TERM
while kill -0 $launcher 2>/dev/null; do wait $launcher; done  # A signal ends a wait before the launcher has.
wait $launcher
status=$?

if [ $status -eq 137 ] && scontrol requeue "$job"; then exit $status; fi  # Only the launcher was killed.
scancel "$hosts"
link=${{TORCHFT_PLUS_LINK:-1}}
if [ $status -eq {out_of_time} ] && [ "$link" -lt {links} ]; then
    TORCHFT_PLUS_LINK=$((link + 1)) sbatch --export=ALL --dependency=afterany:"$job" "$0" && exit 0
fi
exit $status
"""


@dataclass(frozen=True, slots=True)
class SlurmOptions:
    """See ``torchft-plus slurm --help``."""

    minutes: int
    warning_s: int
    links: int
    for_hosts: Sequence[str]
    for_launcher: Sequence[str]


def saves(run: RunFile) -> bool:
    """True if TorchTitan's ``checkpoint.enable`` is set, by the file or by its last override."""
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


def batch_script(run: RunFile, name: str, python: str, directory: Path, options: SlurmOptions) -> str:
    """For ``sbatch``. ``python`` and ``directory`` must be the same on all nodes."""
    launch = run.launch
    gpus = [f"--gpus-per-node={run.gpus_per_host}"] * run.uses_gpus
    salloc = ["salloc", "--no-shell", "--no-kill", "--exclusive", f"--nodes={launch.host_count}"]
    salloc += [f"--time={options.minutes}", *gpus, *options.for_hosts]
    launcher = [python, "-m", "torchft_plus", "run", str(run.path), *run.trainer_arguments]
    if launch.runs_titan and saves(run):
        launcher += ["--fault_tolerance.checkpoint_on_sigterm", "true"]
    return _SCRIPT.format(
        name=name,
        minutes=options.minutes,
        warning_s=options.warning_s,
        launcher_options="".join(f"#SBATCH {_directive(option)}\n" for option in options.for_launcher),
        directory=shlex.quote(str(directory)),
        salloc=shlex.join(salloc),
        launcher=shlex.join(launcher),
        folder=shlex.quote(launch.folder or f"outputs/{name}"),
        out_of_time=OUT_OF_TIME,
        links=options.links,
    )
