"""``bench state``: transfer of the state of a replica group to one that joins, and what those who train feel of it."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace

from benchmarks.harness.bench import Result, Table, option
from benchmarks.harness.report import counted
from benchmarks.state import faults, steps, transfer

PARTS = {"transfer": transfer, "steps": steps, "faults": faults}


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--parts", list(PARTS), "to measure")
    option(parser, "--sizes-mb", [64, 512, 2048], "of the transfers")
    option(parser, "--repeats", 9, "of each transfer")
    option(parser, "--joins", 3, "of each variant of steps, half of that on a free link")
    option(parser, "--faults", 5, "of each kind")
    option(parser, "--fault-mb", 512, "size of the state with faults")
    option(parser, "--stopped-s", 10.0, "of the deaf reader")


def measure(options: Namespace) -> Result:
    return {name: PARTS[name].measure(options) for name in counted(options.parts, "part")}


def tables(result: Result) -> list[Table]:
    return [part.table(result[name]) for name, part in PARTS.items() if name in result]


def failures(result: Result) -> list[str]:
    """What must never happen, whatever the machine does meanwhile."""
    said = [
        f"steps: {entry['system']}: {entry['steps_that_differ']} steps differ between groups"
        for entry in result.get("steps", [])
        if entry["steps_that_differ"]
    ]
    return said + (faults.failures(result["faults"]) if "faults" in result else [])


NOTES = [
    "transfer: between two processes over loopback, until the state is complete in the receiver's own, warm tensors;"
    " torchft's HTTPTransport cannot do that: the time of its copy into them is not counted.",
    "ours has checksums on both sides (xxh3); torchft and the raw copy have none.",
    "what a transport allocates is memory that the process did not have yet, as in a process that joins.",
    "CPU s/GB: donor and receiver together; it says more than GB/s when others use the machine.",
    "memory: how far the resident memory rose above what it was before the transfer, as a multiple of the state.",
    "steps: of the two groups that train, each step of which a part lies between the moment when the third one asks to be let"
    " in and its first commit as one of three; throttled: the donors' sockets send so fast that the download takes about 20"
    " steps (kernel pacing). *two groups* and *three groups* are 30 steps before that, and 30 after all are in sync. Where groups"
    " share few cores, three of them take longer than two also when nobody fetches.",
    "steps, compute: *cpu* is a model that computes on the cores that all groups share (and 30 ms of wait). *device* is an"
    " emulation of a device of each group's own: a wait of 100 ms, which takes no CPU, stands for its computing. Gradients (of"
    " one row), reduction, vote, optimizer, download, copies and catch-up are real, and on the shared cores.",
    "steps: one step of each join has the change of the quorum, and copies what readers still need. With more than 20 steps"
    " meanwhile that is less than one in twenty, so the p95 hardly sees it: look at the worst step, too.",
]
