"""``bench titan``: TorchTitan's step with the plugin, relative to the same ranks as one stock job.

All three jobs stay alive, and take turns with blocks of steps in shuffled order. Each ratio pairs the blocks of one round.
"""

from __future__ import annotations

import math
import socket
from argparse import ArgumentParser, Namespace
from contextlib import ExitStack
from dataclasses import asdict
from importlib.metadata import version
from pathlib import Path

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import Worker
from benchmarks.harness.figures import alternate, summarize
from benchmarks.harness.stage import Stage
from benchmarks.overhead.bench import WARM_MALLOC

STOCK = "stock trainer, one job of 2 ranks"
ELASTIC = "plugin, elastic batch, 2 groups of 1 rank"
CONSTANT = "plugin, constant batch, 2 groups of 1 rank"
LOG_NAMES = {STOCK: "stock", ELASTIC: "elastic", CONSTANT: "constant"}
RUN_FILE = """
run = "benchmarks.titan.recipe:small_llama"
dump_folder = "{dump}"
metrics.log_freq = 10
training.max_context_length = {seq_len}
training.num_tokens_per_train_step = {tokens}
training.steps = 100000
"""
_PLUGIN = (
    "--fault_tolerance.enable --fault_tolerance.process_group gloo --fault_tolerance.group_size 2"
    " --fault_tolerance.min_replica_size 2"
)
OVERRIDES = {
    STOCK: "--parallelism.data_parallel_replicate_degree 2 --parallelism.data_parallel_shard_degree 1",
    ELASTIC: f"{_PLUGIN} --fault_tolerance.batch elastic",
    CONSTANT: f"{_PLUGIN} --fault_tolerance.virtual_groups 2",
}


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--rounds", 30, "blocks of steps per job")
    option(parser, "--steps", 4, "counted steps in a block")
    option(parser, "--seq-len", 128, "tokens per rank and step")
    option(parser, "--seed", 0, "seed for the order of blocks")


def measure(options: Namespace) -> Result:
    from torchft_plus.titan import assets

    with ExitStack() as stack:
        # Each job has its own stage, because the Lighthouses of one stage share their store.
        stages = {
            job: stack.enter_context(Stage(options, f"titan-{name}")) for job, name in LOG_NAMES.items()
        }
        folder = stages[STOCK].folder
        assets.make(folder)
        jobs = {job: _start(stage, job, folder, options.seq_len) for job, stage in stages.items()}
        for workers in jobs.values():
            for worker in workers:
                worker.receive(300)
        series = alternate(
            list(jobs), lambda name: _run_block(jobs[name], options.steps), options.rounds, options.seed
        )
    check_same_work(series, options.seq_len)
    rows = [{"job": name} | _figures(blocks, series[STOCK]) for name, blocks in series.items()]
    sizes = {"rounds": options.rounds, "seq_len": options.seq_len}
    return {"rows": rows, "torchtitan": version("torchtitan")} | sizes


def check_same_work(series: dict[str, list[dict[str, float]]], seq_len: int) -> None:
    """Raise RuntimeError unless every job has computed as many tokens as the stock job, and made the same updates."""
    for job, blocks in series.items():
        for block in blocks:
            if block["tokens"] != seq_len:
                raise RuntimeError(f"{job}: a rank computed {block['tokens']} tokens a step, not {seq_len}")
        # Only the first round is compared, because training amplifies rounding errors.
        own, stock = blocks[0]["distance"], series[STOCK][0]["distance"]
        if not math.isclose(own, stock, rel_tol=1e-5):
            raise RuntimeError(f"{job}: the weights moved by {own}, and those of the stock job by {stock}")


def _start(stage: Stage, job: str, assets: Path, seq_len: int) -> list[Worker]:
    file = stage.folder / "run.toml"
    text = RUN_FILE.format(dump=stage.folder / "dump", seq_len=seq_len, tokens=2 * seq_len)
    file.write_text(text, encoding="utf-8")
    if job == STOCK:
        port = _free_port()
        places = [{"RANK": str(rank), "WORLD_SIZE": "2", "MASTER_PORT": port} for rank in (0, 1)]
    else:
        shared = {"RANK": "0", "WORLD_SIZE": "1", "TORCHFT_LIGHTHOUSE": stage.lighthouse(2, 2)[1]}
        places = [
            shared | {"REPLICA_ID": f"replica_{group}", "MASTER_PORT": _free_port()} for group in (0, 1)
        ]
    workers: list[Worker] = []
    for number, place in enumerate(places):
        env = WARM_MALLOC | place | {"LOCAL_RANK": place["RANK"], "MASTER_ADDR": "127.0.0.1"}
        workers.append(stage.worker(f"rank-{number}", "titan.worker", ASSETS=str(assets), **env))
        workers[-1].send(arguments=["--job.config_file", str(file), *OVERRIDES[job].split()])
    return workers


def _free_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return str(probe.getsockname()[1])


def _run_block(workers: list[Worker], steps: int) -> dict[str, float]:
    for worker in workers:
        worker.send(steps=steps)
    first, second = (worker.receive() for worker in workers)
    return {key: (first[key] + second[key]) / 2 for key in first}


def _figures(blocks: list[dict[str, float]], stock: list[dict[str, float]]) -> Result:
    figures: Result = {}
    for clock in ("wall", "cpu"):
        own, base = ([block[f"{clock}_ms"] for block in series] for series in (blocks, stock))
        figures[f"{clock}_ms"] = asdict(summarize(own))
        figures[f"{clock}_ratio"] = asdict(summarize([a / b for a, b in zip(own, base, strict=True)]))
    return figures


def tables(result: Result) -> list[Table]:
    title = (
        f"torchtitan {result['torchtitan']}, Llama 3 debug model, {result['seq_len']} tokens per rank"
        f" ({result['rounds']} rounds)"
    )
    return [table_of(title, [_line(row) for row in result["rows"]])]


def _line(row: Result) -> dict[str, object]:
    return {
        "job": row["job"],
        "ratio to stock": "{median:.3f}".format(**row["wall_ratio"]),
        "p10..p90": "{p10:.2f}..{p90:.2f}".format(**row["wall_ratio"]),
        "95 % interval": "{median_low:.3f}..{median_high:.3f}".format(**row["wall_ratio"]),
        "ms/step": "{median:.1f} [{p10:.1f}..{p90:.1f}]".format(**row["wall_ms"]),
        "CPU ms/step": "{median:.1f}".format(**row["cpu_ms"]),
        "CPU ratio": "{median:.3f} [{median_low:.3f}..{median_high:.3f}]".format(**row["cpu_ratio"]),
    }


def failures(result: Result) -> list[str]:
    """Every failure raises an exception."""
    return []


NOTES = [
    "The stock job is TorchTitan's own trainer with data_parallel_replicate_degree = 2. All jobs use gloo and the same "
    "recipe, with one micro-batch for each rank in a step. The plugin otherwise has its default settings.",
    "The benchmark fails unless all jobs compute the same number of tokens in every block, and their weights have moved "
    "equally far after the first.",
    "Ratios are paired by round. The first step of each block is not counted. The 95 % interval, which is also in the "
    "brackets after the CPU ratio, is that of the median.",
]
