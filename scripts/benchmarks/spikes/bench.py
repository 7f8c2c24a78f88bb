"""``bench spikes``: the CPU time of a step with each value of ``on_spike``, as a multiple of one with "off"."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from statistics import median

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.stage import Stage

GROUPS, WARM_UP_STEPS = 2, 3
WIDTH, LAYERS, ROWS = 512, 8, 256
MODES = ("off", "report", "skip")


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--steps", 100, "measured steps for each setting")


def measure(options: Namespace) -> Result:
    with Stage(options, "spikes") as stage:
        _, address = stage.lighthouse(GROUPS, GROUPS)
        workers = [stage.worker(f"replica_{index}", "spikes.worker") for index in range(GROUPS)]
        setup = {"modes": MODES, "width": WIDTH, "layers": LAYERS, "rows": ROWS}
        for index, worker in enumerate(workers):
            worker.send(lighthouse=address, replica_id=f"replica_{index}", **setup)
        rounds = [workers[0].receive() for _ in range(WARM_UP_STEPS + options.steps)][WARM_UP_STEPS:]
    return {
        "rows": [
            {
                "on_spike": mode,
                "CPU ms": round(1000 * median(one[mode] for one in rounds), 2),
                "ratio": round(median(one[mode] / one["off"] for one in rounds), 3),
            }
            for mode in MODES
        ]
    }


def tables(result: Result) -> list[Table]:
    return [table_of("CPU time of one group's step", result["rows"])]


def failures(result: Result) -> list[str]:
    """There is no invariant: tests check the result."""
    return []


NOTES = [
    f"{GROUPS} groups each compute {ROWS} samples of an MLP with {LAYERS} layers of width {WIDTH}, and step AdamW.",
    "The settings take turns in one process. The ratio is the median over these rounds, of the CPU time of all threads.",
]
