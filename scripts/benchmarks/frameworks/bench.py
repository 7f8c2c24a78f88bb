"""``bench frameworks``: the step time of Trainer, Accelerate and Lightning, relative to each one's own DDP.

Two replica groups of one rank run beside the framework's DDP job of two processes. Both jobs stay in their training
loops, and take turns with blocks of steps, so that machine noise affects both equally.
"""

from __future__ import annotations

import shutil
import socket
from argparse import ArgumentParser, Namespace
from dataclasses import asdict

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import ROOT, Worker
from benchmarks.harness.figures import alternate, summarize
from benchmarks.harness.machine import OtherLoad
from benchmarks.harness.report import counted
from benchmarks.harness.stage import Stage
from benchmarks.overhead.bench import WARM_MALLOC

FRAMEWORKS = {"trainer": "Trainer", "accelerate": "Accelerate", "lightning": "Lightning"}
DDP, PLUS = "ddp", "torchft_plus"
BLOCK_STEPS = 2


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--frameworks", list(FRAMEWORKS), "frameworks to measure")
    option(parser, "--rounds", 24, "blocks of steps per job")
    option(parser, "--width", 256, "hidden size of the GPT-2")
    parser.add_argument(
        "--python",
        default=str(ROOT / ".venv-frameworks/bin/python"),
        help="the Python interpreter of an environment with the frameworks (default: that of .venv-frameworks)",
    )


def measure(options: Namespace) -> Result:
    python = shutil.which(options.python)
    if python is None:
        raise RuntimeError(
            f"there is no interpreter at {options.python}: pass --python, or create .venv-frameworks with "
            "`scripts/test tests/integrations --collect-only`"
        )
    rows = [_measure(options, python, framework) for framework in counted(options.frameworks, "framework")]
    return {"rows": rows, "rounds": options.rounds, "block_steps": BLOCK_STEPS}


def _measure(options: Namespace, python: str, framework: str) -> Result:
    with Stage(options, framework, python=python) as stage:
        jobs = {mode: _start(stage, mode) for mode in (DDP, PLUS)}
        workers = [*jobs[DDP], *jobs[PLUS]]
        for mode, job in jobs.items():
            for worker in job:
                worker.send(
                    framework=framework, ours=mode == PLUS, width=options.width, folder=str(stage.folder)
                )
        about, *_ = (worker.receive() for worker in workers)
        load = OtherLoad([worker.process.pid for worker in workers])
        series = alternate(list(jobs), lambda mode: _run_block(jobs[mode]), options.rounds, seed=0)
        row = about | {"framework": framework, "other_load_cores": load.cores()}
    for name, key in (("ratio", "wall_ms"), ("cpu_ratio", "cpu_ms")):
        pairs = zip(series[PLUS], series[DDP], strict=True)
        row[name] = asdict(summarize([ours[key] / theirs[key] for ours, theirs in pairs]))
    return row | {mode: asdict(summarize([one["wall_ms"] for one in series[mode]])) for mode in jobs}


def _start(stage: Stage, mode: str) -> list[Worker]:
    """Start two processes with the variables that torchrun would set."""
    if mode == DDP:
        places = [_place(rank, 2, port) for port in _free_ports(1) for rank in (0, 1)]
    else:
        job = {"TORCHFT_LIGHTHOUSE": stage.lighthouse(2, 2)[1], "NUM_REPLICA_GROUPS": "2"}
        places = [
            _place(0, 1, port) | job | {"REPLICA_ID": f"replica_{group}"}
            for group, port in enumerate(_free_ports(2))
        ]
    return [
        stage.worker(f"{mode}-{number}", "frameworks.worker", **place, **WARM_MALLOC)
        for number, place in enumerate(places)
    ]


def _place(rank: int, ranks: int, port: int) -> dict[str, str]:
    place = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks}
    return {
        name: str(value)
        for name, value in (place | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}).items()
    }


def _free_ports(count: int) -> list[int]:
    probes = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [probe.getsockname()[1] for probe in probes]
    for probe in probes:
        probe.close()
    return ports


def _run_block(job: list[Worker]) -> dict[str, float]:
    """Run a block in both processes, and return the mean of their figures."""
    for worker in job:
        worker.send(steps=BLOCK_STEPS)
    first, second = (worker.receive() for worker in job)
    return {key: (first[key] + second[key]) / 2 for key in first}


def tables(result: Result) -> list[Table]:
    lines: list[dict[str, object]] = []
    for row in result["rows"]:
        ratio = row["ratio"]
        lines.append(
            {
                "framework": f"{FRAMEWORKS[row['framework']]} {row['version']}",
                "ratio to its DDP": f"{ratio['median']:.3f}",
                "p10..p90": f"{ratio['p10']:.2f}..{ratio['p90']:.2f}",
                "95 % interval": f"{ratio['median_low']:.3f}..{ratio['median_high']:.3f}",
                "ms/step": f"{row[PLUS]['median']:.1f}",
                "DDP ms/step": f"{row[DDP]['median']:.1f}",
                "CPU ratio": f"{row['cpu_ratio']['median']:.3f}",
                "cores used by others": f"{row['other_load_cores']:.2f}",
            }
        )
    size = next(
        (f" of {row['parameters'] / 1e6:.1f} M parameters, torch {row['torch']}" for row in result["rows"]),
        "",
    )
    return [table_of(f"GPT-2{size} ({result['rounds']} rounds)", lines)]


def failures(result: Result) -> list[str]:
    """Every failure raises an exception."""
    return []


NOTES = [
    "ratio: the step time of two replica groups divided by that of the framework's DDP in two other processes, paired by "
    "round. A block's time is the mean of its steps, excluding the first.",
    "A step has 256 tokens per process, AdamW and gradient clipping. Logging, progress bars and checkpoints are off, and "
    "DDP does not search for unused parameters.",
    "CPU: all threads of a training process, but not the Lighthouse.",
]
