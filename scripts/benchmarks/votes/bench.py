"""``bench votes``: a leader's cost for the control blocks and the vote of a step, by the number of groups."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from statistics import median

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import commits, run_worker
from benchmarks.harness.report import counted
from benchmarks.harness.stage import Stage


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--groups", [2, 8, 32, 128], "numbers of groups")
    option(
        parser,
        "--evict-mb",
        128,
        "memory that the row with cold caches copies between steps; 0 omits that row",
    )
    parser.add_argument("--before", metavar="COMMIT", help="measure this commit too")


def measure(options: Namespace) -> Result:
    checkouts, rows = commits(options), []
    for groups in counted(options.groups, "size"):
        turns = [(name, 0) for name in checkouts]
        turns += (
            [(next(iter(checkouts)), options.evict_mb)]
            if options.evict_mb and groups == min(options.groups)
            else []
        )
        runs: dict[tuple[str, int], list[list[float]]] = {turn: [] for turn in turns}
        for number, (name, evict_mb) in enumerate(turns * (3 if groups <= 128 else 1)):
            with Stage(options, f"{groups}-{number}", checkout=checkouts[name]) as stage:
                _, address = stage.lighthouse(1, groups, "--timeout_ms", "600000")
                runs[name, evict_mb].append(run_worker(checkouts[name], "votes", address, groups, evict_mb))
        rows += [
            {"groups": groups, "commit": name, "cold": evict_mb > 0, "runs": found}
            for (name, evict_mb), found in runs.items()
        ]
    return {"rows": rows}


def tables(result: Result) -> list[Table]:
    lines: list[dict[str, object]] = []
    for row in result["rows"]:
        same = (one for one in result["rows"] if one["commit"] == row["commit"] and not one["cold"])
        smallest = min(same, key=lambda one: one["groups"])
        ratios = [run[1] / base[1] for run in row["runs"] for base in smallest["runs"]]
        mean, busiest, step, kill = (f"{median(ms):.2f}" for ms in zip(*row["runs"], strict=True))
        lines.append(
            {
                "groups": f"{row['groups']}{', cold caches' if row['cold'] else ''}",
                "version": row["commit"],
                "CPU, mean": mean,
                "CPU, busiest leader": busiest,
                "ratio to the fewest groups": f"{median(ratios):.2f} [{min(ratios):.2f}..{max(ratios):.2f}]",
                "step": "-" if row["cold"] else step,
                "kill to everybody's next commit": "-" if row["cold"] else kill,
            }
        )
    return [table_of("ms", lines)]


def failures(result: Result) -> list[str]:
    """The worker itself fails if a sum is wrong."""
    return []


NOTES = [
    "Each leader is a process with the real agent, core and mesh, connected to a real Lighthouse. There are no tensors "
    "and no training thread. Each block has two scalars, a data position and a digest. A leader's figure is its median "
    "step. Results are the median of three runs for up to 128 groups, and a single run above that. The ratio is that "
    "of the busiest leader, with its range over all pairs of runs.",
    "Few leaders keep their code in the processor's caches, which many leaders on one machine cannot, nor can a leader "
    "in a training process. In the row with cold caches, each leader copies memory between its steps.",
    "All leaders share this machine's cores, so the last two columns grow with their total CPU time and do not predict a "
    "cluster's latency. The killed leader is rank 1, a relay.",
]
