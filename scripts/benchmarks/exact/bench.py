"""``bench exact``: the CPU time of a step with ``exact_sums``, as a multiple of one without."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from statistics import median

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.report import counted
from benchmarks.harness.stage import Stage

GROUPS, WARM_UP_STEPS = 2, 2
WIDTH, LAYERS = 512, 8


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--steps", 12, "measured steps for each row and setting")
    option(parser, "--rows", [32, 512, 4096], "samples in a micro-batch")


def measure(options: Namespace) -> Result:
    rounded, exact = (_cpu_seconds(options, exact_sums) for exact_sums in counted((False, True), "setting"))
    return {
        "rows": [
            {"samples in a micro-batch": rows, "CPU s": one, "CPU s, exact": other, "ratio": other / one}
            for rows, one, other in zip(options.rows, rounded, exact, strict=True)
        ]
    }


def _cpu_seconds(options: Namespace, exact_sums: bool) -> list[float]:
    """Return the median CPU time of one group's step, for each size of a micro-batch."""
    steps = WARM_UP_STEPS + options.steps
    with Stage(options, f"exact-{exact_sums}") as stage:
        _, address = stage.lighthouse(GROUPS, GROUPS)
        workers = [stage.worker(f"replica_{index}", "exact.worker") for index in range(GROUPS)]
        setup = {"exact_sums": exact_sums, "shards": GROUPS, "width": WIDTH, "layers": LAYERS}
        sizes = [rows for rows in options.rows for _ in range(steps)]
        for index, worker in enumerate(workers):
            worker.send(lighthouse=address, replica_id=f"replica_{index}", sizes=sizes, **setup)
        seconds = [workers[0].receive()["cpu_s"] for _ in sizes]
    return [median(seconds[at + WARM_UP_STEPS : at + steps]) for at in range(0, len(sizes), steps)]


def tables(result: Result) -> list[Table]:
    rows = [{name: round(value, 3) for name, value in row.items()} for row in result["rows"]]
    return [table_of("CPU time of one group's step", rows)]


def failures(result: Result) -> list[str]:
    """There is no invariant: tests check the result."""
    return []


NOTES = [
    f"{GROUPS} groups each compute one micro-batch of an MLP with {LAYERS} layers of width {WIDTH}, and step AdamW.",
    "The figures are CPU time, of all threads of a process. They leave out waits for the network, and for a busy machine.",
]
