"""``bench rig``: the NCCL path on torch's CUDA build over fake GPUs, where only host-side times are meaningful."""

from __future__ import annotations

import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path
from statistics import median

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import ROOT, commits, run_worker
from benchmarks.harness.report import counted
from benchmarks.rig.titan_steps import PLUGIN, STOCK, TENSORS, between_steps

ROUNDS = 3
ON_RIG = (sys.executable, "-m", "fake_cuda")
PARTS = ["gaps", "steps", "titan"]
KINDS_OF_STEPS = {
    "ordinary": (7, 11, 12, 13, 14, 15),
    "5 to 7": (5, 6, 7),
    "with a search": (2, 3, 4, 8, 9, 10),
}
"""The steps after which TorchTitan is timed. A search of the model and its state takes three steps."""


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--parts", PARTS, "what to measure")
    option(parser, "--kills", 10, "kills per backend")
    parser.add_argument("--before", metavar="COMMIT", help="measure the host's time of this commit too")


def measure(options: Namespace) -> Result:
    result: Result = {part: {} for part in PARTS}
    if "steps" in options.parts:
        for name, checkout in counted([*commits(options).items()] * ROUNDS, "round"):
            rows = run_worker(checkout, "rig", "steps", checkout, prefix=ON_RIG)
            result["steps"].setdefault(name, []).extend(rows)
    if "gaps" in options.parts:
        result["gaps"] = run_worker(ROOT, "rig", "gaps", options.scratch, options.kills, prefix=ON_RIG)
    if "titan" in options.parts:
        for number, job in enumerate(counted([STOCK, PLUGIN], "job")):
            result["titan"][job] = between_steps(job, Path(options.scratch).resolve() / f"titan-{number}")
    return result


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
    found = [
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
        table_of(
            f"TorchTitan's training thread between two steps, with {TENSORS} tensors",
            [_titan_line(result["titan"], kind) for kind in KINDS_OF_STEPS if result.get("titan")],
        ),
    ]
    return [table for table in found if table[2]]


def _titan_line(times: dict[str, list[float]], kind: str) -> dict[str, object]:
    medians = {job: median(times[job][step - 1] for step in KINDS_OF_STEPS[kind]) for job in (STOCK, PLUGIN)}
    return {
        "steps": kind,
        **{f"{job}, CPU ms": f"{cpu_ms:.1f}" for job, cpu_ms in medians.items()},
        "ratio": f"{medians[PLUGIN] / medians[STOCK]:.2f}",
    }


def failures(result: Result) -> list[str]:
    """The worker itself fails if a survivor is lost."""
    return []


NOTES = [
    "The fake NCCL builds a communicator in milliseconds, while a real one takes seconds. The gap shows what "
    "torchft_plus adds to that.",
    "The step uses a no-op communicator, and its time includes the fake GPU's kernels on tiny tensors. Waits and "
    "launches are counts, which also hold for a real GPU.",
    "TorchTitan is timed from the end of a step's last backward to the start of the next forward. Both jobs prepare "
    "the inputs of all six micro-batches there.",
    "The plugin searches the model and its state in the first steps and around each power of two.",
]
