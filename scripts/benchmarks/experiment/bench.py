"""``bench experiment``: sixteen small workers under ``torchft-plus chaos``, and their loss beside that of a calm run."""

from __future__ import annotations

import json
import sys
from argparse import ArgumentParser, Namespace
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any

from benchmarks.harness import plots
from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import ROOT, Child, ChildFailed, environment
from benchmarks.harness.report import counted, progress

KINDS = ["kill_group", "kill_host", "kill_lighthouse", "terminate", "stop", "out_of_memory", "cut", "reset"]
DEADLINE_S = 1_800


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--workers", 16, "replica groups")
    option(parser, "--steps", 600, "of each worker")
    option(parser, "--sync-every", [1, 20], "steps between synchronisations")
    option(parser, "--every-s", 9.0, "seconds between faults")


def measure(options: Namespace) -> Result:
    runs: list[Result] = []
    for sync_every, faults in counted(product(options.sync_every, (False, True)), "run"):
        runs.append(_run(options, sync_every, faults))
        progress(*_cells(runs[-1]).values())
    return {"workers": options.workers, "runs": runs}


def _run(options: Namespace, sync_every: int, faults: bool) -> Result:
    folder = Path(options.scratch) / f"sync-{sync_every}-{'faults' if faults else 'calm'}"
    plan = ["--rounds=0", f"--every-s={options.every_s}", f"--kinds={','.join(KINDS)}"]
    command = ["env", "-C", str(ROOT), sys.executable, "-m", "torchft_plus", "chaos" if faults else "run"]
    command += ["configs/experiment.toml", *(plan if faults else ())]
    command += [f"--launch.replicas={options.workers}", f"--launch.folder={folder}"]
    variables = environment([ROOT], STEPS=str(options.steps), SYNC_EVERY=str(sync_every))
    launcher = Child("the launcher", command, variables, folder.with_suffix(".log"))
    launcher.wait_or_kill(DEADLINE_S)
    if not (folder / "summary.json").exists():
        raise ChildFailed(f"the run has left no summary, see {launcher.log}")
    summary = json.loads((folder / "summary.json").read_text())
    events = [
        json.loads(line) for path in folder.glob("events/replica_*") for line in path.read_text().splitlines()
    ]
    commits = sorted((one for one in events if one["kind"] == "commit"), key=lambda one: one["time"])
    first_of_step = {one["step"]: one for one in reversed(commits)}
    began_s = commits[0]["time"]
    return {
        "sync_every": sync_every,
        "faults": faults,
        "status": launcher.process.returncode,
        "losses": sorted((one["time"] - began_s, one["value"]) for one in events if one["kind"] == "loss"),
        "members": sorted((one["time"] - began_s, one["contributors"]) for one in first_of_step.values()),
        "failures": len(summary["failures"]),
        "lost_steps": summary["lost_step_count"],
        "digests": summary["digests"],
    }


def _cells(run: Result) -> dict[str, object]:
    last_tenth = run["losses"][-max(1, len(run["losses"]) // 10) :]
    return {
        "synchronisation every": run["sync_every"],
        "groups that failed": run["failures"],
        "seconds": round(run["members"][-1][0]),
        "contributors, mean": f"{mean(count for _, count in run['members']):.1f}",
        "loss, last tenth": f"{mean(loss for _, loss in last_tenth):.5f}",
        "steps lost": run["lost_steps"],
        "digests that differ": f"{run['digests']['unequal']} of {run['digests']['compared']}",
    }


def tables(result: Result) -> list[Table]:
    return [table_of(f"{result['workers']} workers", [_cells(run) for run in result["runs"]])]


def failures(result: Result) -> list[str]:
    """The status of ``chaos`` is its oracle's, and that of ``run`` its verdict's."""
    return [
        f"synchronisation every {run['sync_every']}, {'with' if run['faults'] else 'without'} faults: status {run['status']}"
        for run in result["runs"]
        if run["status"]
    ]


def draw(result: Result) -> Any:
    """The loss over time, and the contributors below."""
    drawn = plots.figure(8, 6)
    above, below = drawn.subplots(2, 1, sharex=True, height_ratios=[3, 1])
    for run in result["runs"]:
        label = f"every {run['sync_every']} steps, {'with faults' if run['faults'] else 'calm'}"
        (line,) = above.semilogy(*zip(*run["losses"], strict=True), label=label, linewidth=1.2)
        if run["faults"]:
            below.step(*zip(*run["members"], strict=True), linewidth=1, color=line.get_color())
    above.set_ylabel("loss on held-out inputs")
    above.legend(title="synchronisation")
    above.grid(alpha=0.3)
    below.set_ylabel("contributors")
    below.set_xlabel("seconds since the first commit")
    return drawn


NOTES = [
    "docs/fault-injection.md says what is trained, and how the rate of faults is scaled.",
    f"faults, in a seeded order: {', '.join(KINDS)}.",
]
