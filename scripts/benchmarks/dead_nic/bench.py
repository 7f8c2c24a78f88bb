"""``bench dead-nic``: the goodput of both batch modes, tuned torchft and torchrun after one group's NIC has died for good."""

from __future__ import annotations

import time
from argparse import ArgumentParser, Namespace
from contextlib import ExitStack
from dataclasses import asdict
from typing import Any

from benchmarks.dead_nic.figures import goodput, later_goodput, normal_step_s, pause_s
from benchmarks.dead_nic.network import DataNetwork
from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.kills.job import Job, start_jobs

ROWS = ["constant-4", "elastic", "torchft", "torchrun"]
CALM_STEPS = 5
"""The fault comes this many steps after all jobs have begun to train."""


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--rows", ROWS, "jobs to run")
    option(parser, "--groups", 8, "replica groups")
    option(parser, "--seconds", 300.0, "how long the jobs are measured after the fault")
    option(parser, "--step-seconds", 4.0, "the sleep in a step without failures")


def measure(options: Namespace) -> Result:
    network = DataNetwork(options.groups)
    with ExitStack() as stages:
        jobs = start_jobs(options, stages, has_data_network=True)
        calm_since = time.monotonic()
        time.sleep(CALM_STEPS * options.step_seconds)
        network.fail_last_interface()
        failed_at = time.monotonic()
        time.sleep(options.seconds)
        until = failed_at + options.seconds
        rows = {name: _row(job, calm_since, failed_at, until) for name, job in jobs.items()}
    settings = {"groups": options.groups, "step_s": options.step_seconds, "seconds": options.seconds}
    return {"settings": settings, "jobs": rows}


def _row(job: Job, calm_since: float, failed_at: float, until: float) -> dict[str, Any]:
    lines = job.commits()
    first_reports = {line["step"]: line for line in reversed(lines)}
    steps = [
        {"end_s": round(line["time"] - failed_at, 3), "batches": line["batches"]}
        for _, line in sorted(first_reports.items())
        if calm_since <= line["time"] <= until
    ]
    return asdict(job.row) | {"steps": steps}


def tables(result: Result) -> list[Table]:
    settings = result["settings"]
    title = (
        f"{settings['groups']} groups with steps that sleep for {settings['step_s']:g} s,"
        f" in the {settings['seconds']:g} s after the NIC of one has died"
    )
    rows = []
    for name, job in result["jobs"].items():
        pause = pause_s(result, name)
        rows.append(
            {
                "job": job["title"],
                "next commit after, s": "never" if pause is None else f"{pause:.0f}",
                "goodput from then on": f"{later_goodput(result, name):.3f}",
                "goodput of the whole time": f"{goodput(result, name):.3f}",
                "normal step, s": f"{normal_step_s(result, name):.2f}",
            }
        )
    return [table_of(title, rows)]


def failures(result: Result) -> list[str]:
    """Our jobs must train on without the group, and a constant batch is whole in every step."""
    found: list[str] = []
    groups = result["settings"]["groups"]
    for name, job in result["jobs"].items():
        batches = {step["batches"] for step in job["steps"] if step["end_s"] > 0}
        if job["system"] == "torchft_plus" and not later_goodput(result, name):
            found.append(f"{job['title']}: the other groups did not train on")
        if job["batch"] == "constant" and batches - {groups}:
            found.append(f"{job['title']}: a step lacked a part of the batch")
        if job["batch"] == "elastic" and batches == {groups}:
            found.append(f"{job['title']}: the fault had no effect")
    return found


NOTES = [
    "The jobs are those of `scripts/bench kills`, and each row is a single run. Each group reaches the others over an "
    "interface of its own, and the Lighthouse over loopback. The kernel drops the packets between one group and the others, "
    "without an error. This needs root.",
    "The fault outlasts every restart, and there is no spare host. torchft_plus has its default timeouts, and torchft short "
    "ones. torchrun's ranks wait in their all-reduce, and a restart would give them the same NIC.",
]
