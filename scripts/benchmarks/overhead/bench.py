"""``bench overhead``: the step time without failures, relative to plain torch DDP over gloo.

Two processes per system (replica groups of one rank), each system in its own environment and beside its own plain DDP.
Blocks of all modes of both systems alternate in shuffled order, so that machine noise affects all equally. Each ratio
uses blocks of one system and one round.
"""

from __future__ import annotations

import timeit
from argparse import ArgumentParser, Namespace
from contextlib import ExitStack
from dataclasses import asdict
from statistics import median
from typing import Any

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import ROOT, commits
from benchmarks.harness.figures import alternate, summarize
from benchmarks.harness.machine import OtherLoad
from benchmarks.harness.report import counted
from benchmarks.harness.stage import Stage

BASE = "plain"
WARM_MALLOC = {
    "MALLOC_TRIM_THRESHOLD_": str(1 << 32),
    "MALLOC_MMAP_THRESHOLD_": str(1 << 32),
    "MALLOC_TOP_PAD_": str(1 << 26),
}
"""Depending on heap layout, glibc may return freed gradients to the kernel, which costs up to 10,000 page faults and 15
ms per step in any mode. These settings prevent that.
"""
PLAIN_MODES = (BASE, "plain_again")
PLUS, PLUS_WITHOUT = "torchft_plus", "torchft_plus, no sentinel"
TORCHFT_MODES = ("torchft async", "torchft sync")


WORKLOADS = {
    "mlp": "MLP of 10.6 M parameters, batch 32: DDP and Optimizer",
    "tensors300": "300 tiny parameter tensors: DDP and Optimizer",
    "tensors2000": "2,000 tiny parameter tensors: DDP and Optimizer",
    "model16": "Model of 16 parameters: DDP and Optimizer",
    "calls": "start_quorum, allreduce of 16 floats, should_commit (plain: allreduce)",
}
BLOCK_STEPS = {"mlp": 3, "tensors300": 4, "tensors2000": 2, "model16": 40, "calls": 40}
ONLY_DEFAULTS = ("tensors300", "tensors2000")
"""Workloads that measure each system with its default settings only."""
Blocks = list[dict[str, float]]
"""One block for each round: wall and CPU time, page faults and the sentinel's time, per step and process."""


class Pair:
    """Two processes of one system that step together. ``system`` names them in the results.

    ``addresses`` maps each mode to its Lighthouse. By default, new ones are started.
    """

    def __init__(
        self, stage: Stage, workload: str, system: str, addresses: dict[str, str] | None = None
    ) -> None:
        addresses = addresses or _start_lighthouses(stage, 1 if workload in ONLY_DEFAULTS else 2)
        self.system, self.modes = system, (*PLAIN_MODES, *addresses)
        self.workers = [stage.worker(f"rank-{rank}", "overhead.worker", **WARM_MALLOC) for rank in (0, 1)]
        setup = {"workload": workload, "lighthouses": addresses}
        self.workers[0].send(rank=0, store_port=0, **setup)
        self.workers[1].send(rank=1, **self.workers[0].receive(), **setup)
        for worker in self.workers:
            worker.receive()

    def run_block(self, mode: str, steps: int) -> dict[str, float]:
        """Run a block on both, and return the mean of their figures."""
        for worker in self.workers:
            worker.send(mode=mode, steps=steps)
        first, second = (worker.receive() for worker in self.workers)
        return {key: (first[key] + second[key]) / 2 for key in first}


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--rounds", 12, "blocks of steps per mode")
    option(parser, "--workloads", list(WORKLOADS), "workloads to train")
    parser.add_argument("--before", metavar="COMMIT", help="measure this commit too")


def measure(options: Namespace) -> Result:
    result: Result = {"rows": [], "sentinel": [], "other_load_cores": {}}
    systems = [(system, system, ROOT) for system in options.systems]
    systems += [(name, PLUS, checkout) for name, checkout in commits(options).items() if checkout != ROOT]
    for workload in counted(options.workloads, "workload"):
        with ExitStack() as stack:
            pairs = [
                Pair(
                    stack.enter_context(Stage(options, f"{workload}-{number}", system, checkout)),
                    workload,
                    name,
                )
                for number, (name, system, checkout) in enumerate(systems)
            ]
            load = OtherLoad([worker.process.pid for pair in pairs for worker in pair.workers])
            turns = [(pair, mode, BLOCK_STEPS[workload]) for pair in pairs for mode in pair.modes]
            series = alternate(turns, lambda turn: Pair.run_block(*turn), options.rounds, options.seed)
            result["other_load_cores"][workload] = load.cores()
        for (pair, mode, steps), blocks in series.items():
            names = {"workload": workload, "system": pair.system, "mode": mode}
            result["rows"].append(names | _figures(blocks, series[pair, BASE, steps]))
            if mode == PLUS and pair.system == PLUS and PLUS_WITHOUT in pair.modes:
                result["sentinel"].append(names | _sentinel_cost(blocks, series[pair, PLUS_WITHOUT, steps]))
    return result | {"digest_gb_s": digest_speed(), "rounds": options.rounds, "block_steps": BLOCK_STEPS}


def _start_lighthouses(stage: Stage, modes: int) -> dict[str, str]:
    """Our modes are two jobs of one Lighthouse; torchft has no jobs."""
    if stage.is_ours:
        return dict.fromkeys((PLUS, PLUS_WITHOUT)[:modes], stage.lighthouse(2, 2)[1])
    return {mode: stage.lighthouse(2, 2)[1] for mode in TORCHFT_MODES[:modes]}


def _paired(blocks: Blocks, base: Blocks, key: str) -> Result:
    return asdict(summarize([one[key] / other[key] for one, other in zip(blocks, base, strict=True)]))


def _figures(blocks: Blocks, plain: Blocks) -> Result:
    keys = {"step_ms": "wall_ms", "cpu_ms": "cpu_ms", "faults": "faults"}
    own = {name: asdict(summarize([block[key] for block in blocks])) for name, key in keys.items()}
    return own | {"ratio": _paired(blocks, plain, "wall_ms"), "cpu_ratio": _paired(blocks, plain, "cpu_ms")}


def _sentinel_cost(blocks: Blocks, without: Blocks) -> Result:
    """The sentinel's cost: as the difference of two otherwise equal modes, and as its own time per step."""
    return {
        "ratio": _paired(blocks, without, "wall_ms"),
        "own_ratio": asdict(summarize([1 + one["sentinel_us"] / 1_000 / one["wall_ms"] for one in blocks])),
        "own_us": asdict(summarize([one["sentinel_us"] for one in blocks])),
    }


def digest_speed(size_mb: int = 64) -> dict[str, float]:
    """Single-thread GB/s of the digest's two forms on this CPU, on uncached memory."""
    import torch

    from torchft_plus.core.state.model.digest import device_digest, host_digest

    torch.set_num_threads(1)
    data = torch.randint(0, 255, (size_mb << 20,), dtype=torch.uint8)
    forms = {"xxh3 (host)": lambda: host_digest([data]), "torch": lambda: device_digest(data).item()}
    seconds = {name: median(timeit.repeat(form, number=1, repeat=6)[1:]) for name, form in forms.items()}
    return {name: len(data) / one / 1e9 for name, one in seconds.items()}


def tables(result: Result) -> list[Table]:
    out: list[Table] = []
    for workload, load in result["other_load_cores"].items():
        title = f"{WORKLOADS[workload]} ({result['rounds']} rounds, {load:.2f} cores used by other processes)"
        out.append(table_of(title, [_line(row) for row in result["rows"] if row["workload"] == workload]))
    if costs := result.get("sentinel"):
        speeds = ", ".join(f"{name} {speed:.1f} GB/s" for name, speed in result["digest_gb_s"].items())
        out.append(
            table_of(
                f"The sentinel with its default settings (digest speed: {speeds})",
                list(map(_cost_line, costs)),
            )
        )
    return out


def _cost_line(cost: dict[str, Any]) -> dict[str, object]:
    ratio, own_us, own = cost["ratio"], cost["own_us"], cost["own_ratio"]
    return {
        "workload": cost["workload"],
        "step with / without": f"{ratio['median']:.4f}",
        "95 % interval": f"{ratio['median_low']:.4f}..{ratio['median_high']:.4f}",
        "its CPU time per step, µs": f"{own_us['median']:.1f} [{own_us['p10']:.1f}..{own_us['p90']:.1f}]",
        "1 + that time / step": f"{own['median']:.5f}",
    }


def _line(row: dict[str, Any]) -> dict[str, object]:
    ratio, wall, cpu, cpu_ratio = row["ratio"], row["step_ms"], row["cpu_ms"], row["cpu_ratio"]
    cpu_interval = f"{cpu_ratio['median_low']:.3f}..{cpu_ratio['median_high']:.3f}"
    names: dict[str, str] = {
        BASE: f"plain DDP ({row['system']}'s environment)",
        "plain_again": "plain DDP again (A/A)",
    }
    if row["system"] != PLUS:
        names |= {mode: f"{mode} ({row['system']})" for mode in (PLUS, PLUS_WITHOUT)}
    return {
        "mode": names.get(row["mode"], str(row["mode"])),
        "ratio to DDP": f"{ratio['median']:.3f}",
        "p10..p90": f"{ratio['p10']:.2f}..{ratio['p90']:.2f}",
        "95 % interval": f"{ratio['median_low']:.3f}..{ratio['median_high']:.3f}",
        "ms/step": f"{wall['median']:.2f} [{wall['p10']:.2f}..{wall['p90']:.2f}]",
        "CPU ms/step": f"{cpu['median']:.2f}",
        "CPU ratio": f"{cpu_ratio['median']:.3f}"
        + (f" [{cpu_interval}]" if row["workload"] in ONLY_DEFAULTS else ""),
        "page faults/step": f"{row['faults']['median']:.0f}",
    }


def failures(result: Result) -> list[str]:
    """Every failure raises an exception."""
    return []


NOTES = [
    "ratio: step time divided by that of plain DDP in the same two processes, paired by round. A block's time is the "
    "mean of its steps, excluding the first.",
    "95 % interval: the confidence interval of the median, from order statistics. The A/A row shows the effect of noise "
    "alone.",
    "All processes keep freed memory (MALLOC_TRIM_THRESHOLD_ and others). Otherwise the random layout of the heap "
    "changes a step by up to 15 ms in any mode.",
    "CPU: all threads of a training process, including heartbeats and agents, but not the Lighthouses. Brackets after "
    "a CPU ratio are its 95 % interval.",
    "The sentinel's own time is the CPU time that the training thread spends in it, including the optimizers' options. "
    "The noise in step times is many times larger.",
    "torchft's logs are switched off (RUST_LOG=error), which favours it.",
]
