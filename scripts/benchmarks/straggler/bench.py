"""``bench straggler``: the throughput that a run keeps while one of three groups is three times slower."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from itertools import pairwise
from statistics import median
from typing import Any

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.report import counted
from benchmarks.harness.stage import Stage

GROUPS, FACTOR = 3, 3
STEP_S = 0.14
MICROBATCHES, WINDOW = 21, 6
PHASE_STEPS, SETTLING_STEPS = 11, 4
CALM_STEP_S, JITTER = 0.07, 0.1
MODES = {
    "constant": "constant batch",
    "timed": "DiLoCo with sync_seconds",
    "diloco": "DiLoCo",
    "elastic": "elastic batch",
    "ddp": "plain DDP",
    "torchft": "torchft",
}


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--rounds", 3, "pairs of a calm and a slow phase in each mode")
    option(parser, "--calm-steps", 500, "steps in which the moved micro-batches are counted")
    option(parser, "--modes", list(MODES), "modes to measure")


def measure(options: Namespace) -> Result:
    modes = [mode for mode in options.modes if _system(mode) in options.systems]
    result: Result = {"rows": [_shares(options, mode) for mode in counted(modes, "mode")]}
    if "constant" in modes:
        logs = _run(options, "calm", "constant", options.calm_steps, step_s=CALM_STEP_S, jitter=JITTER)
        moved = sum(len({*b["shards"]} - {*a["shards"]}) for log in logs for a, b in pairwise(log.values()))
        result["calm"] = {"steps": options.calm_steps, "micro-batches moved": moved}
    return result


def _system(mode: str) -> str:
    return "torchft" if mode == "torchft" else "torchft_plus"


def _run(options: Namespace, name: str, mode: str, steps: int, **setup: Any) -> list[dict[int, Any]]:
    """Return each group's lines by step."""
    with Stage(options, name, _system(mode)) as stage:
        address = "" if mode == "ddp" else stage.lighthouse(GROUPS, GROUPS)[1]
        workers = [stage.worker(f"replica_{index}", "straggler.worker") for index in range(GROUPS)]
        setup |= {
            "mode": mode,
            "groups": GROUPS,
            "shards": MICROBATCHES,
            "window": WINDOW,
            "lighthouse": address,
        }
        for index, worker in enumerate(workers):
            worker.send(index=index, store=str(stage.folder / "store"), **setup)
        logs: list[dict[int, Any]] = [{} for _ in workers]
        for worker, log in zip(workers, logs, strict=True):
            while (line := worker.receive())["step"] <= steps:
                log[line["step"]] = line
    return logs


def _shares(options: Namespace, mode: str) -> Result:
    phases = 2 * options.rounds
    logs = _run(options, mode, mode, phases * PHASE_STEPS, step_s=STEP_S, phase=PHASE_STEPS, factor=FACTOR)

    def rate(phase: int, skipped: int = SETTLING_STEPS) -> float:
        before, last = phase * PHASE_STEPS + skipped, (phase + 1) * PHASE_STEPS
        done = sum(log[step]["done"] for log in logs for step in range(before + 1, last + 1))
        return done / (logs[-1][last]["time"] - logs[-1][before]["time"])

    return {
        "mode": mode,
        "shares": [rate(calm + 1) / rate(calm) for calm in range(0, phases, 2)],
        "from_onset": [rate(calm + 1, skipped=0) / rate(calm) for calm in range(0, phases, 2)],
    }


def tables(result: Result) -> list[Table]:
    rows: list[dict[str, object]] = [
        {
            "mode": MODES[row["mode"]],
            "median": f"{median(row['shares']):.2f}",
            "range": f"{min(row['shares']):.2f} to {max(row['shares']):.2f}",
            f"first {PHASE_STEPS} steps": f"{median(row['from_onset']):.2f}",
        }
        for row in result["rows"]
    ]
    found = [table_of("throughput with a straggler, as a share of the calm phase", rows)]
    if "calm" in result:
        found.append(table_of(f"constant batch with {JITTER:.0%} jitter and no straggler", [result["calm"]]))
    return found


def failures(result: Result) -> list[str]:
    """Nothing: all figures depend on the machine's load."""
    return []


NOTES = [
    f"{GROUPS} single-process groups alternate between calm phases and phases in which one is {FACTOR} times slower, "
    f"{PHASE_STEPS} steps each. Sleeping simulates the device, for {STEP_S} s in a calm step. The ideal share is 0.78.",
    f"The constant batch has {MICROBATCHES} micro-batches, and a DiLoCo window {WINDOW} inner steps. sync_seconds is an hour.",
    f"median and range leave out the first {SETTLING_STEPS} steps of each phase. The last column includes them, and "
    "so the time until the straggler is detected.",
    f"With jitter, each group's step of {CALM_STEP_S} s is scaled by a random factor within {JITTER:.0%} of 1.",
]
