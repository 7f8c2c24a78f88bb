"""``bench rig``: the NCCL path on torch's CUDA build over fake GPUs, where only host-side times are meaningful."""

from __future__ import annotations

import sys
from argparse import ArgumentParser, Namespace
from statistics import median
from typing import Any

from benchmarks.harness.bench import Result, Table, option
from benchmarks.harness.children import ROOT, commits, run_worker
from benchmarks.harness.report import counted

ROUNDS = 3
ON_RIG = (sys.executable, "-m", "fake_cuda")


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--kills", 10, "kills per backend")
    parser.add_argument("--before", metavar="COMMIT", help="measure the host's time of this commit too")


def measure(options: Namespace) -> Result:
    checkouts = commits(options)
    steps: dict[str, list[Any]] = {name: [] for name in checkouts}
    for name, checkout in counted([*checkouts.items()] * ROUNDS, "round"):
        steps[name] += run_worker(checkout, "rig", "steps", checkout, prefix=ON_RIG)
    gaps = run_worker(ROOT, "rig", "gaps", options.scratch, options.kills, prefix=ON_RIG)
    return {"gaps": gaps, "steps": steps}


def tables(result: Result) -> list[Table]:
    gaps = [
        [
            name,
            str(len(kills)),
            *(f"{1e3 * how(column):.0f}" for column in zip(*kills, strict=True) for how in (median, max)),
        ]
        for name, kills in result["gaps"].items()
    ]
    steps = [
        [name, *(f"{median(column):.0f}" for column in zip(*rows, strict=True))]
        for name, rows in result["steps"].items()
    ]
    return [
        (
            "One of three groups is killed, ms",
            ["backend", "kills", "kill to next commit", "worst", "beyond a normal step", "worst"],
            gaps,
        ),
        (
            "The training thread in a step with 200 buckets and 800 parameters",
            ["", "CPU ms", "waits for the device", "launches"],
            steps,
        ),
    ]


def failures(result: Result) -> list[str]:
    """The worker itself fails if a survivor is lost."""
    return []


NOTES = [
    "The fake NCCL builds a communicator in milliseconds, while a real one takes seconds. The gap shows what "
    "torchft_plus adds to that.",
    "The step uses a no-op communicator, and its time includes the fake GPU's kernels on tiny tensors. Waits and "
    "launches are counts, which also hold for a real GPU.",
]
