"""``bench cartpole``: PPO's return while learners and rollout workers are killed, beside an undisturbed run."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path
from statistics import mean
from typing import Any

from benchmarks.harness import plots
from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import ROOT, Child, ChildFailed, environment
from benchmarks.harness.report import counted

SOLVED, EPISODES = 475, 100
"""CartPole-v1 is solved at this mean return over this many episodes."""
RUNS = ["undisturbed", "killed"]
DEADLINE_S = 900


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--runs", RUNS, "the runs to make")


def measure(options: Namespace) -> Result:
    if not all(map(importlib.util.find_spec, ("torchrl", "gymnasium"))):
        raise ChildFailed(
            "this bench needs TorchRL and Gymnasium: install torchft-plus[torchrl] and gymnasium"
        )
    result = {"runs": [_run(Path(options.scratch) / name) for name in counted(options.runs, "run")]}
    if result["runs"] and plots.available():
        options.out.mkdir(parents=True, exist_ok=True)
        plots.save(draw(result), options.out / "cartpole.png")
    return result


def _run(folder: Path) -> Result:
    """Run the example's run file, without its faults for the undisturbed run."""
    folder.mkdir()
    text = (ROOT / "configs/ppo_cartpole.toml").read_text().replace('"docs/', f'"{ROOT}/docs/')
    (folder / "run.toml").write_text(text if folder.name == "killed" else text.partition("[[chaos]]")[0])
    command = [
        sys.executable,
        "-m",
        "torchft_plus",
        "run",
        str(folder / "run.toml"),
        f"--launch.folder={folder}/run",
    ]
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", "")])
    variables = environment([ROOT], ROLLOUTS=str(folder / "rollouts"), PATH=path)
    launcher = Child("the launcher", command, variables, folder / "log")
    launcher.wait_or_kill(DEADLINE_S)
    if not (folder / "run/summary.json").exists():
        raise ChildFailed(f"the run left no summary, see {folder / 'log'}")
    summary = json.loads((folder / "run/summary.json").read_text())
    events = [
        json.loads(line) for log in folder.glob("run/events/*.jsonl") for line in log.read_text().splitlines()
    ]
    logs = "".join(log.read_text() for log in folder.glob("run/logs/rollout_*.log"))
    batches = sorted((int(step), text.split()) for step, text in re.findall(r"step (\d+) returns(.*)", logs))
    returns, curve = list[int](), dict[int, float]()
    for step, values in batches:
        returns += map(int, values)
        if returns:
            curve[step] = round(mean(returns[-EPISODES:]), 1)
    if not curve:
        raise ChildFailed(f"no worker finished an episode, see {folder}")
    return {
        "name": folder.name,
        "status": summary["exit_code"],
        "curve": list(curve.items()),
        "kills": sorted([one["step"], one["target"]] for one in events if one["kind"] == "chaos"),
        "restarts": sum(one["kind"] == "caught_up" for one in events),
        "lost_steps": summary["lost_step_count"],
        "skipped_steps": len({one["step"] for one in events if one["kind"] == "skip"}),
        "stalls": summary["stall_count"],
    }


def _solved_at(run: Result) -> int | None:
    return next((step for step, value in run["curve"] if value >= SOLVED), None)


def tables(result: Result) -> list[Table]:
    rows: list[dict[str, object]] = [
        {
            "run": run["name"],
            "kills": ", ".join(f"{target} at {step}" for step, target in run["kills"]) or "none",
            f"return of {SOLVED} at update": _solved_at(run) or "never",
            "last return": run["curve"][-1][1],
            "learners recovered": run["restarts"],
            "updates lost or skipped": run["lost_steps"] + run["skipped_steps"],
            "stalls": run["stalls"],
        }
        for run in result["runs"]
    ]
    return [table_of(f"PPO on CartPole-v1: mean return of the last {EPISODES} training episodes", rows)]


def failures(result: Result) -> list[str]:
    """Each run must finish and solve the task."""
    runs = result["runs"]
    found = [f"the {run['name']} run exited with status {run['status']}" for run in runs if run["status"]]
    return found + [
        f"the {run['name']} run never reached {SOLVED}" for run in runs if _solved_at(run) is None
    ]


def draw(result: Result) -> Any:
    """The return by update, with a line at each kill."""
    drawn = plots.figure(8, 4)
    axes = drawn.subplots()
    for run in result["runs"]:
        style = {"color": "C0", "linewidth": 1.5} if run["kills"] else {"color": "0.7", "linewidth": 3.5}
        axes.plot(*zip(*run["curve"], strict=True), label=run["name"], **style)
        for step, target in run["kills"]:
            color = "C3" if target.startswith("replica") else "C1"
            axes.axvline(step, color=color, linestyle=":")
            axes.annotate(
                f"{target} killed",
                (step, 260),
                xytext=(3, 0),
                textcoords="offset points",
                rotation=90,
                color=color,
            )
    axes.axhline(SOLVED, color="0.3", linestyle="--", linewidth=0.8, label=f"solved ({SOLVED})")
    axes.set(xlabel="update", ylabel=f"mean return of the last {EPISODES} episodes", ylim=(0, 520))
    axes.legend(loc="lower right")
    return drawn


NOTES = [
    "The run file is configs/ppo_cartpole.toml: two learners, and two workers that collect all rollouts.",
    "Returns are those of the training episodes, with sampled actions. Which worker serves which learner depends on timing,"
    " so two runs differ even without a fault.",
]
