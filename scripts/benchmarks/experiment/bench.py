"""``bench experiment``: TorchTitan under SLURM with periodic communicator failures, beside undisturbed runs."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from itertools import pairwise, product
from pathlib import Path
from statistics import mean, median
from typing import Any

from benchmarks.harness import plots
from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import ROOT, ChildFailed, environment
from benchmarks.harness.report import counted, progress

REFERENCE_EVERY_S, REFERENCE_STEP_S = 180, 1.0
"""The reference experiment's fault interval, and an assumed step time for Llama 3 8B with 8,192 tokens per GPU."""
FAULTS = {"none": "", "communicator": 'fail_communicator = "random.0"', "kill": 'kill = "random"'}
MAX_GROUPS = 4
"""The number of training nodes in the SLURM cluster."""
DEADLINE_S = 900


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--groups", MAX_GROUPS, f"replica groups, one per SLURM node, from 2 to {MAX_GROUPS}")
    option(parser, "--steps", 100, "training steps of each group")
    option(parser, "--sync-every", [1, 20], "steps between syncs; above 1, the run uses DiLoCo")
    option(parser, "--steps-per-fault", 25, "the fault interval, in step times of the undisturbed run")
    parser.add_argument(
        "--with-kills", action="store_true", help="add runs in which each fault kills a group"
    )


def measure(options: Namespace) -> Result:
    if not 2 <= options.groups <= MAX_GROUPS:
        raise ChildFailed(f"--groups is {options.groups}, but it must be from 2 to {MAX_GROUPS}")
    scratch = Path(options.scratch)
    runs: list[Result] = []
    with _slurm(scratch) as slurm:
        _output(slurm, [sys.executable, "-m", "torchft_plus.titan.assets", "--out", "outputs/assets"])
        step_s = 0.0
        kinds = list(FAULTS)[: 2 + options.with_kills]
        for sync_every, fault in counted(product(options.sync_every, kinds), "run"):
            every_s = None if fault == "none" else round(options.steps_per_fault * step_s, 1)
            folder = _run(slurm, options, sync_every, fault, every_s)
            runs.append(
                {"sync_every": sync_every, "fault": fault, "every_s": every_s} | _read(folder, sync_every)
            )
            if fault == "none":
                step_s = runs[-1]["step_s"]
            progress(*_cells(runs[-1], runs).values())
    return {"groups": options.groups, "steps_per_fault": options.steps_per_fault, "runs": runs}


@contextlib.contextmanager
def _slurm(home: Path) -> Iterator[Any]:
    """Start the tests' SLURM cluster: real daemons, each in its own network namespace."""
    sys.path += [str(ROOT / "tests" / "clusters"), str(ROOT / "tests" / "e2e")]
    from slurm_cluster import running_cluster, why_no_slurm

    if reason := why_no_slurm():
        raise ChildFailed(f"this bench needs SLURM, but {reason}")
    # SLURM jobs are not our children, so they would outlive a bench killed by SIGTERM.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with running_cluster(home) as cluster:
        yield cluster


def _output(slurm: Any, command: list[str]) -> str:
    """Run a command as the cluster's user, in the scratch folder."""
    variables = environment([ROOT], GLOO_SOCKET_IFNAME="eth0", HF_HUB_OFFLINE="1")
    ended = subprocess.run(
        [*slurm.as_user(), *command],
        cwd=slurm.home,
        env=variables,
        capture_output=True,
        text=True,
        timeout=300,
    )
    if ended.returncode:
        raise ChildFailed(f"{' '.join(command[:4])} failed: {ended.stderr[-2000:]}")
    return ended.stdout


def _run(slurm: Any, options: Namespace, sync_every: int, fault: str, every_s: float | None) -> Path:
    """Submit the demo's run file as a user would, wait for the job, and return its run folder."""
    scratch, name = Path(options.scratch), f"sync-{sync_every}-{fault}"
    text = (ROOT / "configs" / "llama3_debug_cpu.toml").read_text().partition("[[chaos]]")[0]
    if every_s is not None:
        text += f"[[chaos]]\nevery_s = {every_s}\njitter = 0\n{FAULTS[fault]}\nseed = 1\n"
    (scratch / f"{name}.toml").write_text(text)
    command = [sys.executable, "-m", "torchft_plus", "slurm", f"{name}.toml", "--no-check"]
    command += ["--for-launcher=--partition=batch", f"--for-launcher=--output={name}.log"]
    command += [f"--launch.replicas={options.groups}", f"--training.steps={options.steps}"]
    command += [
        f"--job.dump_folder=dump/{name}",
        f"--launch.folder={name}",
        "--fault_tolerance.batch=elastic",
    ]
    if sync_every > 1:
        command += ["--fault_tolerance.semi_sync_method=diloco", f"--fault_tolerance.sync_steps={sync_every}"]
    (scratch / f"{name}.sh").write_text(_output(slurm, command))
    _output(slurm, ["sbatch", f"{name}.sh"])
    deadline_s = time.monotonic() + DEADLINE_S
    while slurm.ask("squeue", "--noheader") and time.monotonic() < deadline_s:
        time.sleep(0.5)
    if (summary := next(scratch.glob(f"{name}/*/summary.json"), None)) is None:
        raise ChildFailed(f"the run left no summary, see {scratch / name}.log")
    return summary.parent


def _read(folder: Path, sync_every: int) -> Result:
    """Return a run's figures. Each point of "commits" is [seconds, training step, contributing groups, loss]."""
    summary = json.loads((folder / "summary.json").read_text())
    events = [
        json.loads(line) for path in folder.glob("events/*.jsonl") for line in path.read_text().splitlines()
    ]
    events.sort(key=lambda one: one["time"])
    commits = sorted(
        {one["step"]: one for one in reversed(events) if one["kind"] == "commit"}.values(),
        key=lambda one: one["step"],
    )
    if len(commits) < 2:
        raise ChildFailed(f"the run committed fewer than two steps, see {folder}")
    began_s = min(one["time"] for one in events if one["kind"] == "quorum")
    # After the last commit, the groups leave one by one.
    during = [one for one in events if one["time"] <= commits[-1]["time"]]
    last_digest = max((one for one in events if one["kind"] == "digest"), key=lambda one: one["step"])
    return {
        "status": summary["exit_code"],
        "step_s": median(b["time"] - a["time"] for a, b in pairwise(commits)) / sync_every,
        "commits": [
            [
                round(one["time"] - began_s, 3),
                one["step"] * sync_every,
                one["contributors"],
                one["scalars"]["loss"] / one["contributors"],
            ]
            for one in commits
        ],
        "faults_s": [round(one["time"] - began_s, 3) for one in during if one["kind"] == "chaos"],
        "quorums": sum(one["kind"] == "formed" for one in during),
        "restarts": sum(one["kind"] == "spawn" and one.get("life", 1) > 1 for one in events),
        "lost_steps": summary["lost_step_count"],
        "digests": summary["digests"],
        "last_digest": [last_digest["step"], last_digest["digest"]],
    }


def _undisturbed(run: Result, runs: list[Result]) -> Result:
    return next(one for one in runs if (one["sync_every"], one["fault"]) == (run["sync_every"], "none"))


def _cells(run: Result, runs: list[Result]) -> dict[str, object]:
    commits = run["commits"]
    last_steps = [loss for _, step, _, loss in commits if step > commits[-1][1] - 20]
    is_same = run["last_digest"] == _undisturbed(run, runs)["last_digest"]
    return {
        "steps per sync": run["sync_every"],
        "faults": "none" if run["fault"] == "none" else f"{len(run['faults_s'])} x {run['fault']}",
        "fault interval, s": run["every_s"] or "-",
        "step, s": f"{run['step_s']:.3f}",
        "duration, s": f"{commits[-1][0]:.1f}",
        "active groups, mean": f"{mean(count for _, _, count, _ in commits):.2f}",
        "quorums": run["quorums"],
        "restarts": run["restarts"],
        "steps lost": run["lost_steps"],
        "loss, last 20 steps": f"{mean(last_steps):.4f}",
        "same last digest": "-" if run["fault"] == "none" else "yes" if is_same else "no",
        "digests that differ": f"{run['digests']['unequal']} of {run['digests']['compared']}",
    }


def tables(result: Result) -> list[Table]:
    runs, steps = result["runs"], result["steps_per_fault"]
    factor = REFERENCE_EVERY_S / REFERENCE_STEP_S / steps
    title = f"{result['groups']} groups, one fault per {steps} step times ({factor:.3g} times the reference rate per step)"
    return [table_of(title, [_cells(run, runs) for run in runs])]


def failures(result: Result) -> list[str]:
    """A run must keep all promises, and communicator failures must cause new quorums without restarting a group."""
    found: list[str] = []
    for run in result["runs"]:
        name, faults = (
            f"the run with {run['sync_every']} steps per sync and fault {run['fault']}",
            len(run["faults_s"]),
        )
        if run["status"]:
            found.append(f"{name} exited with status {run['status']}")
        if run["fault"] != "none" and (not faults or run["quorums"] < 2):
            found.append(f"{name} was never disturbed: raise --steps")
        if run["fault"] != "kill" and run["restarts"]:
            found.append(f"{name} restarted a group")
    return found


def draw(result: Result) -> Any:
    """One column per sync interval: the loss by step above, and the active groups and the faults over time below."""
    intervals = list(dict.fromkeys(run["sync_every"] for run in result["runs"]))
    drawn = plots.figure(10, 6)
    columns = drawn.subplots(2, len(intervals), sharey="row", squeeze=False, height_ratios=[2, 1]).T
    styles = {
        "none": {"label": "undisturbed", "color": "0.7", "linewidth": 3.5},
        "communicator": {"label": "communicator failures", "color": "C0", "linewidth": 1.2},
        "kill": {"label": "killed groups", "color": "C3", "linewidth": 1.2},
    }
    for sync_every, (above, below) in zip(intervals, columns, strict=True):
        for run in (one for one in result["runs"] if one["sync_every"] == sync_every):
            seconds, steps, groups, losses = zip(*run["commits"], strict=True)
            style = styles[run["fault"]]
            above.plot(steps, losses, marker="." if sync_every > 1 else "", **style)
            below.step((0, *seconds), (groups[0], *groups), where="pre", **style)
            below.plot(run["faults_s"], [0.4] * len(run["faults_s"]), "^", color=style["color"])
        above.set(
            title="sync every step" if sync_every == 1 else f"DiLoCo, sync every {sync_every} steps",
            xlabel="step",
        )
        above.legend()
        above.grid(alpha=0.3)
        below.set(xlabel="seconds (triangles mark faults)", ylim=(0, result["groups"] + 0.5))
        below.set_yticks(range(result["groups"] + 1))
    columns[0][0].set_ylabel("training loss")
    columns[0][1].set_ylabel("active groups")
    return drawn


NOTES = [
    "TorchTitan's Llama 3 debug model trains on Python's documentation, with gloo, one rank per SLURM node and 64 tokens per"
    " group and step. All nodes are network namespaces of one machine.",
    f"The reference experiment has one fault per {REFERENCE_EVERY_S} s, which is one per"
    f" {REFERENCE_EVERY_S / REFERENCE_STEP_S:g} steps if a step takes {REFERENCE_STEP_S:g} s (an assumption). Here the"
    " interval is --steps-per-fault times the median step of the undisturbed run.",
    "A group is active if it contributes to a commit. A communicator failure restarts no process, so all groups stay active.",
    "same last digest: the last hash of the state equals that of the undisturbed run. Duration counts from the first quorum.",
]
