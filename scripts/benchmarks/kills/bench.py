"""``bench kills``: the goodput of each batch mode, tuned torchft and torchrun through the same kills, and the model's."""

from __future__ import annotations

import random
import time
from argparse import ArgumentParser, Namespace
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict
from typing import Any

from benchmarks.goodput.jobs import CHECKPOINT_EVERY
from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.kills.figures import measured, modelled, normal_step_s
from benchmarks.kills.job import ROWS, Job, start_jobs
from torchft_plus.tools.goodput.recovery import recovery_of

CALM_STEPS = 3
"""Each kill comes at a random time within this many steps, after as many without a failure."""


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--rows", list(ROWS), "jobs to run")
    option(parser, "--groups", 8, "replica groups, without the spare")
    option(parser, "--kills", 4, "number of kills, each of another group while there is one")
    option(parser, "--kill-every", 120.0, "mean seconds between kills")
    option(parser, "--step-seconds", 4.0, "the sleep in a step without failures")
    option(parser, "--restart-seconds", 40.0, "from a kill until the next process may join")


def measure(options: Namespace) -> Result:
    chance = random.Random(options.seed)
    victims = chance.sample(range(options.groups), options.groups)
    calm_s = CALM_STEPS * options.step_seconds
    kills = [
        (number * options.kill_every + chance.uniform(calm_s, 2 * calm_s), victims[number % options.groups])
        for number in range(options.kills)
    ]
    with ThreadPoolExecutor(len(ROWS)) as threads, ExitStack() as stages:
        jobs = start_jobs(options, stages)
        rows = list(
            threads.map(lambda job: _play(job, kills, options.kills * options.kill_every), jobs.values())
        )
    settings = {
        "groups": options.groups,
        "kill_every_s": options.kill_every,
        "step_s": options.step_seconds,
        "restart_s": options.restart_seconds,
        "checkpoint_every": CHECKPOINT_EVERY,
    }
    recovery = asdict(recovery_of(options.groups))
    return {
        "settings": settings,
        "kills": kills,
        "recovery": recovery,
        "jobs": dict(zip(jobs, rows, strict=True)),
    }


def _play(job: Job, kills: list[tuple[float, int]], seconds: float) -> dict[str, Any]:
    """Take the job through the kills, from one full step to another. The first one has a checkpoint."""
    while (first := job.next_full_step()) % CHECKPOINT_EVERY:
        pass
    began = min(line["time"] for line in job.commits() if line["step"] == first)
    for at_s, group in kills:
        time.sleep(max(0.0, began + at_s - time.monotonic()))
        job.kill(group)
    time.sleep(max(0.0, began + seconds - time.monotonic()))
    last = job.next_full_step()
    lines = [line for line in job.commits() if first < line["step"] <= last]
    steps = {line["step"]: line for line in reversed(lines)}  # A step that was rolled back counts once.
    return asdict(job.row) | {
        "ends_s": [round(steps[step]["time"] - began, 3) for step in sorted(steps)],
        "batches": sum(line["batches"] for line in steps.values()),
        "restarts": len({line["pid"] for line in lines}) - len({line["group"] for line in lines}),
    }


def tables(result: Result) -> list[Table]:
    settings = result["settings"]
    title = (
        f"{settings['groups']} groups, {len(result['kills'])} kills about {settings['kill_every_s']:g} s apart,"
        f" restarts of {settings['restart_s']:g} s, and steps that sleep for {settings['step_s']:g} s"
    )
    rows = [
        {
            "job": job["title"],
            "every step has the whole batch": "yes" if job["batch"] == "constant" else "no",
            "goodput": f"{measured(result, name):.3f}",
            "modelled": f"{modelled(result, name):.3f}",
            "normal step, s": f"{normal_step_s(result, name):.2f}",
            "against the sleep alone": f"{measured(result, name) * settings['step_s'] / normal_step_s(result, name):.3f}",
            "processes restarted": job["restarts"],
        }
        for name, job in result["jobs"].items()
    ]
    return [table_of(title, rows)]


def failures(result: Result) -> list[str]:
    """Of our groups, only the killed ones may restart, and a constant batch is whole in every step."""
    found: list[str] = []
    for job in result["jobs"].values():
        if job["system"] == "torchft_plus" and job["restarts"] > len(result["kills"]):
            found.append(f"{job['title']}: a group was restarted without a kill")
        if job["batch"] == "constant" and job["batches"] != result["settings"]["groups"] * len(job["ends_s"]):
            found.append(f"{job['title']}: a step lacked a part of the batch")
    return found


NOTES = [
    "Each group is one process with a tiny model, and a sleep stands in for the device. So the table compares the ways to "
    "recover, and says nothing about transfers of state or the speed of collectives.",
    "All jobs run at the same time, and lose the same groups at the same offsets. Every process is a fork, and a killed "
    "group's next process waits for the same delay under every system. Each row is a single run.",
    "goodput: committed batches, over what all of the job's groups, including the spare, would compute in its own normal "
    "steps. modelled: the model of `torchft-plus simulate`, given these kills and that normal step.",
    "against the sleep alone: the goodput if a normal step is just the sleep. It also charges each system's CPU work in a step, "
    "which takes much longer on a loaded machine.",
    "torchft has its shortest working timeouts, and one `manager.allreduce` in place of its DDP, with which survivors crash. "
    f"torchrun restarts all ranks at full size, and has a nearly free checkpoint every {CHECKPOINT_EVERY} steps.",
]
