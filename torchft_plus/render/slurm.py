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
MAX_WAITS = 5
"""The script gives up when this many jobs in a row have reached their time limit while they waited for nodes."""

NO_PROGRESS = 3
"""The exit status of ``commands.chain`` if the chain should end."""
WARNING_S = 300
"""The default of ``--warning-s``."""
_SCRIPT = """\
#!/bin/bash
#SBATCH --job-name={name}
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --time={minutes}
#SBATCH --signal=B:USR1@{warning_s}
#SBATCH --requeue
#SBATCH --open-mode=append
{launcher_options}# This job runs the launcher and the Lighthouse. The groups run in a second job, which has no batch node and so
# survives the loss of any node. If this job's node fails, SLURM requeues it, and the next launcher adopts the groups.
set -u
cd {directory} || exit 1
job=$SLURM_JOB_ID
link=${{TORCHFT_PLUS_LINK:-1}} waits=${{TORCHFT_PLUS_WAITS:-0}} longer=${{TORCHFT_PLUS_LONGER:-}}
export TORCHFT_PLUS_CHAIN=${{TORCHFT_PLUS_CHAIN:-$job}}
unset $(compgen -e | grep '^SLURM_' | grep -vx SLURM_CONF)

retry() {{  # The controller may be restarting. A failed query must not be read as "no such job".
    for _ in {{1..60}}; do "$@" && return; sleep 5; done
    echo "torchft-plus: $1 keeps failing: check squeue for the job {name}-hosts-$job, and cancel it." >&2
    return 1
}}
hosts_job() {{ SLURM_TIME_FORMAT=%s retry squeue --noheader --me --name={name}-hosts-$job --states=RUNNING --format="$1"; }}
release() {{ retry scancel --user="$(id -un)" --name={name}-hosts-$job; }}
submit() {{ TORCHFT_PLUS_LONGER=$* sbatch --export=ALL --dependency=afterany:"$job" "$@" "$0"; }}
resubmit() {{  # The cluster may refuse a longer time limit.
    export TORCHFT_PLUS_LINK=$1 TORCHFT_PLUS_WAITS=$2
    {{ [ -n "$longer" ] && submit $longer; }} || submit
}}
await() {{ while kill -0 "$1" 2>/dev/null; do wait "$1"; done; wait "$1"; }}  # A signal interrupts wait.

# The first signal is passed on. It does no harm if SLURM has sent it to the launcher too.
signal= queued= launcher=
pass_on() {{
    if [ -n "$queued" ]; then kill "$queued"; fi
    if [ -n "$launcher" ] && [ -n "$signal" ]; then kill -"$signal" "$launcher"; launcher=; fi
}}
trap 'signal=${{signal:-USR1}}; pass_on' USR1
trap 'signal=TERM; pass_on' TERM

hosts=$(hosts_job %A) || exit 1
if [ -z "$hosts" ]; then
    release || exit 1
{check}    {salloc} --job-name={name}-hosts-$job &
    queued=$!
    if [ -n "$signal" ]; then pass_on; fi
    await "$queued"
    status=$? queued=
    if [ -n "$signal" ]; then
        release
        if [ "$signal" = TERM ]; then exit 143; fi
        if [ $((waits += 1)) -ge {max_waits} ]; then
            echo "torchft-plus: $waits jobs in a row reached their time limit while they waited for nodes: request fewer" \
                "nodes, or run the launcher in a partition with a longer limit (--for-launcher=--partition=NAME)." >&2
            exit 1
        fi
        # The next request starts at the back of the queue, so it needs more time than this one had.
        had=$(((SECONDS + {warning_s} + 59) / 60))
        longer="--time=$((2 * had + {minutes})) --time-min=$had"
        echo "torchft-plus: this job reached its time limit while it waited for nodes, and submits itself again with $longer."
        resubmit "$link" "$waits"
        exit
    fi
    if [ $status -ne 0 ]; then release; exit 1; fi
    hosts=$(hosts_job %A) || exit 1
fi

# The nodes' time limit has its own clock, which may run out before this job's.
end=$(hosts_job %e)
if [[ $end =~ ^[0-9]+$ ]]; then
    while [ "$(date +%s)" -lt $((end - {warning_s})) ]; do sleep 1; done && kill -USR1 $$ &
    trap "kill $! 2>/dev/null" EXIT
fi

{launcher} \\
    {autosave}--launch.backend slurm --launch.slurm_job "$hosts" --launch.adopt true --launch.folder {folder}/"$hosts" &
launcher=$!
pass_on
await $!
status=$?

if [ $status -eq 137 ] && scontrol requeue "$job"; then exit $status; fi  # Only the launcher was killed.
release
if [ $status -eq {out_of_time} ] && [ "$link" -lt {links} ]; then
    began=$({python} -m torchft_plus.commands.chain {folder}/"$hosts" "${{TORCHFT_PLUS_BEGAN:-}}")
    if [ $? -ne {no_progress} ]; then
        export TORCHFT_PLUS_BEGAN=$began
        resubmit $((link + 1)) 0 && exit 0
    fi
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
    check: bool = True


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


def batch_script(run: RunFile, name: str, python: str, directory: Path, options: SlurmOptions) -> str:
    """Return the script for ``sbatch``. ``python`` and ``directory`` must be the same on all nodes."""
    launch = run.launch
    layout = run.worker_layout
    gpus = [f"--gpus-per-node={layout.most_gpus}"] * bool(layout.most_gpus)
    nodes = launch.host_count + len(layout.host_names)
    salloc = ["salloc", "--no-shell", "--no-kill", "--exclusive", f"--nodes={nodes}"]
    # Even an exclusive job gets only the default memory, unless it asks for all of it with --mem=0.
    salloc += [
        f"--time={options.minutes}",
        *_unless_given("--mem=0", options.for_hosts),
        *gpus,
        *options.for_hosts,
    ]
    sbatch = ["--cpus-per-task=2", *_unless_given("--mem=4G", options.for_launcher), *options.for_launcher]
    check = [
        python,
        "-m",
        "torchft_plus",
        "check",
        "--require-files",
        str(run.path),
        *run.trainer_arguments,
        "--launch.backend=slurm",
    ]
    launcher = [python, "-m", "torchft_plus", "run", str(run.path), *run.trainer_arguments]
    if launch.runs_titan and saves(run):
        launcher += ["--fault_tolerance.checkpoint_on_sigterm", "true"]
    folder = shlex.quote(launch.folder or f"outputs/{name}")
    needs_autosave = options.links > 1 and launch.patch_trainers and not run.fault_tolerance.autosave
    return _SCRIPT.format(
        name=name,
        minutes=options.minutes,
        warning_s=options.warning_s,
        launcher_options="".join(f"#SBATCH {_directive(option)}\n" for option in sbatch),
        check=f"    {shlex.join(check)} || exit\n" if options.check else "",
        directory=shlex.quote(str(directory)),
        salloc=shlex.join(salloc),
        launcher=shlex.join(launcher),
        folder=folder,
        autosave=f'--fault_tolerance.autosave {folder}/autosave-"$TORCHFT_PLUS_CHAIN" ' * needs_autosave,
        python=shlex.quote(python),
        no_progress=NO_PROGRESS,
        out_of_time=OUT_OF_TIME,
        links=options.links,
        max_waits=MAX_WAITS,
    )
