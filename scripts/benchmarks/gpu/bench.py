"""``bench gpu``: steps, idle time, a recovery and a download on one real GPU, beside the stock job and torchft.

It runs in the Python that has the GPU's torch, installs nothing, and prints each figure as soon as it has it.
"""

from __future__ import annotations

import time
from argparse import ArgumentParser, Namespace
from contextlib import ExitStack

from benchmarks.gpu import copies, faults, steps
from benchmarks.gpu.bed import OURS, STOCK, TORCHFT, Bed
from benchmarks.harness.bench import Result, Table, option
from benchmarks.harness.children import ChildFailed
from benchmarks.harness.report import progress

_OTHER_PARTS = {
    "download": copies.download,
    "flip": faults.flip,
    "recovery": faults.recovery,
    "packing": copies.packing,
    "torchft-recovery": faults.torchft_recovery,
}
PARTS = [
    *("1b-2", "1b-1", "1b-6", "download", "flip", "recovery"),
    *("200m", "2000-tensors", "loop", "trainer", "lightning", "packing", "torchft-recovery"),
]
"""The most important ones come first."""
_ABSENT = "not measured"

NOTES = [
    "A step is the mean of blocks that the jobs run in turns, on the device's clock. Brackets give the range of the rounds."
    " A lone group sends nothing, and packs nothing.",
    "Idle time, waits and kernels come from three steps under torch's profiler. Waits are calls that synchronize, in any"
    " thread. Kernels include copies.",
    "Packing and write-back are what a communicator of two members adds if it sends nothing, each timed until the device is"
    " idle. In a real step, the packing overlaps with the backward pass.",
    "The download moves 6 GiB from GPU to GPU between two processes. Plain TCP has eight connections, and stays in host memory.",
    "In the recovery, two groups share the GPU. torchft has a heartbeat timeout of 1 s, and its group is restarted at once.",
]


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--parts", PARTS, "what to measure, in this order")
    parser.add_argument(
        "--profile",
        nargs="*",
        choices=steps.CASES,
        default=["1b-2"],
        help="the parts to profile (default: 1b-2)",
    )
    option(parser, "--rounds", 3, "blocks of steps per job")
    option(parser, "--minutes", 7.5, "the time limit; parts that do not fit are not measured")
    parser.add_argument(
        "--batch", choices=("constant", "elastic"), default="constant", help="TorchTitan's batch"
    )
    option(parser, "--loader-workers", 0, "processes that read ahead for torchtitan 0.2")
    parser.add_argument(
        "--traces", action="store_true", help="also profile the host, and keep the traces in --out"
    )
    parser.add_argument(
        "--no-torchft", action="store_true", help="leave out torchft, even if it is installed"
    )
    parser.add_argument(
        "--quick", action="store_true", help="tiny sizes, which only check the bench; needs no GPU"
    )


def measure(options: Namespace) -> Result:
    import torch

    if not (torch.cuda.is_available() or options.quick):
        raise RuntimeError(f"torch {torch.__version__} finds no GPU: only --quick runs without one")
    bed = Bed(options, torch.cuda.device_count())
    result: Result = {
        "device": torch.cuda.get_device_name() if bed.gpus else "CPU",
        "parts": {},
        "failed": {},
    }
    progress(f"{result['device']}, torch {torch.__version__}; the logs are in {bed.folder}")
    with ExitStack() as stack:
        # All jobs import side by side, before anything is timed.
        contests = {
            name: stack.enter_context(steps.Contest(bed, name))
            for name in options.parts
            if name in steps.CASES
        }
        for contest in contests.values():
            contest.await_imports()
        for name in options.parts:
            began_s = time.monotonic()
            try:
                result["parts"][name] = _measure_part(bed, name, contests.get(name))
            except ChildFailed as error:
                result["failed"][name] = str(error).partition("\n")[0]
                progress(f"{name} has failed: {error}")
            progress(f"({name} took {time.monotonic() - began_s:.0f} s)")
    return result


def _measure_part(bed: Bed, name: str, contest: steps.Contest | None) -> Result:
    if not bed.left_s:
        raise ChildFailed("no time was left: raise --minutes, or choose fewer --parts")
    if contest is None:
        return _OTHER_PARTS[name](bed)
    with contest:
        return contest.measure()


def tables(result: Result) -> list[Table]:
    parts = result["parts"]
    cases = {steps.CASES[name].title: figures for name, figures in parts.items() if name in steps.CASES}
    systems = [STOCK, OURS, TORCHFT]
    step_rows = [
        [title, *(steps.cells(figures).get(system, _ABSENT) for system in systems)]
        for title, figures in cases.items()
    ]
    profile_rows = [
        [title, system, f"{profile['idle_ms']:.1f}", f"{profile['waits']:.1f}", f"{profile['kernels']:.0f}"]
        for title, figures in cases.items()
        for system, profile in figures["profiles"].items()
    ]
    packing_rows = [
        [model, f"{times['packing_ms']:.2f}", f"{times['write_back_ms']:.2f}"]
        for model, times in parts.get("packing", {}).items()
    ]
    download_rows = [[way, copies.cell(parts["download"], way)] for way in parts.get("download", {})]
    times = {
        "started_s": "started",
        "in_quorum_s": "in the quorum",
        "has_state_s": "has the state",
        "in_sync_s": "in sync",
    }
    recovery_rows = [
        [system, *(f"{figures[key]:.1f}" if key in figures else _ABSENT for key in times)]
        for system, figures in ((OURS, parts.get("recovery")), (TORCHFT, parts.get("torchft-recovery")))
        if figures
    ]
    flip_rows = [[str(parts["flip"]["steps"]), parts["flip"]["outcome"]]] if "flip" in parts else []
    every: list[Table] = [
        (f"A lone group's step on {result['device']}", ["job", *systems], step_rows),
        ("The GPU in a step", ["job", "system", "idle, ms", "waits", "kernels"], profile_rows),
        ("What a group with peers adds to a step, ms", ["model", "packing", "write-back"], packing_rows),
        ("Download over loopback", ["way", "each transfer, and its ratio to plain TCP"], download_rows),
        ("Seconds from a kill until the group is back", ["system", *times.values()], recovery_rows),
        ("A flipped bit", ["steps until it is found", "outcome"], flip_rows),
    ]
    return [(title, header, rows) for title, header, rows in every if rows]


def failures(result: Result) -> list[str]:
    return [f"{name}: {why}" for name, why in result["failed"].items()]
