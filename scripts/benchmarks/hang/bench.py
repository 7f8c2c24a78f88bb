"""``bench hang``: how long a hung group stalls the others with a constant batch and default settings."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from statistics import median

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.report import counted
from benchmarks.harness.stage import Stage

GROUPS, STEP_S, STEPS_AFTER = 2, 0.35, 5
HANGS = ["in Python", "with the GIL held"]
TOLERANCE = 1e-12


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--steps", 20, "steps before the hang")
    option(parser, "--hangs", HANGS, "the kinds of hangs")


def measure(options: Namespace) -> Result:
    return {"rows": [_hang_one(options, hang) for hang in counted(options.hangs, "row")]}


def _hang_one(options: Namespace, hang: str) -> Result:
    with Stage(options, f"hang-{HANGS.index(hang)}") as stage:
        _, address = stage.lighthouse(1, GROUPS)
        workers = [stage.worker(f"replica_{index}", "hang.worker") for index in range(GROUPS)]
        for index, worker in enumerate(workers):
            worker.send(
                lighthouse=address,
                replica_id=f"replica_{index}",
                shards=GROUPS,
                compute_s=STEP_S,
                hang_at=options.steps if index else None,
                holds_gil=hang != HANGS[0],
            )
        steps = [workers[0].receive() for _ in range(options.steps + STEPS_AFTER)]
    normal_s = median(step["seconds"] for step in steps[: options.steps])
    return {
        "hang": hang,
        "normal s": normal_s,
        "longest s": max(step["seconds"] for step in steps[options.steps :]),
        "difference": steps[-1]["difference"],
    }


def tables(result: Result) -> list[Table]:
    rows: list[dict[str, object]] = [
        {
            "hang": row["hang"],
            "normal step s": f"{row['normal s']:.3f}",
            "step of the hang s": f"{row['longest s']:.1f}",
            "in normal steps": f"{row['longest s'] / row['normal s']:.0f}",
            "difference from plain torch": f"{row['difference']:.0e}",
        }
        for row in result["rows"]
    ]
    return [table_of("The healthy group's steps", rows)]


def failures(result: Result) -> list[str]:
    """A hang does not change the result."""
    wrong = [row for row in result["rows"] if not row["difference"] < TOLERANCE]
    return [f"a hang {row['hang']} changed a parameter by {row['difference']:.1e}" for row in wrong]


NOTES = [f"One of {GROUPS} groups hangs in its forward pass. A sleep of {STEP_S} s simulates the device."]
