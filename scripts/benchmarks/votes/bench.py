"""``bench votes``: a leader's cost for the control blocks and the vote of a step, by the number of groups."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from statistics import median

from benchmarks.harness.bench import Result, Table, option
from benchmarks.harness.children import commits, run_worker
from benchmarks.harness.report import counted
from benchmarks.harness.stage import Stage


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--groups", [2, 4, 8, 16, 32, 64, 128, 256], "numbers of groups")
    parser.add_argument("--before", metavar="COMMIT", help="measure this commit too")


def measure(options: Namespace) -> Result:
    checkouts, rows = commits(options), []
    for groups in counted(options.groups, "size"):
        runs: dict[str, list[list[float]]] = {name: [] for name in checkouts}
        for number, name in enumerate([*runs] * (3 if groups <= 32 else 1)):
            with Stage(options, f"{groups}-{number}", checkout=checkouts[name]) as stage:
                _, address = stage.lighthouse(1, groups, "--timeout_ms", "600000")
                runs[name].append(run_worker(checkouts[name], "votes", address, groups))
        rows += [[groups, name, *map(median, zip(*found, strict=True))] for name, found in runs.items()]
    return {"rows": rows}


def tables(result: Result) -> list[Table]:
    header = ["groups", "", "CPU, mean", "CPU, busiest leader", "step", "kill to everybody's next commit"]
    rows = [[str(groups), name, *(f"{ms:.2f}" for ms in times)] for groups, name, *times in result["rows"]]
    return [("ms", header, rows)]


def failures(result: Result) -> list[str]:
    """The worker fails by itself if a sum is wrong."""
    return []


NOTES = [
    "Each leader is a process with the real agent, core and mesh, connected to a real Lighthouse. There are no tensors "
    "and no training thread. Each block has two scalars, a data position and a digest. A leader's figure is its median "
    "step. Results are the median of three runs for up to 32 groups, and a single run above that.",
    "All leaders share this machine's cores, so the last two columns grow with their total CPU time and do not predict a "
    "cluster's latency. The killed leader is rank 1, a relay.",
]
