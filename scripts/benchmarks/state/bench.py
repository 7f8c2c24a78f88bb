"""``bench state``: state transfer to a joining group, and its effect on the groups that keep training."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace

from benchmarks.harness.bench import Result, Table, option
from benchmarks.harness.report import counted
from benchmarks.state import faults, steps, transfer

PARTS = {"transfer": transfer, "steps": steps, "faults": faults}


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--parts", list(PARTS), "parts to measure")
    option(parser, "--sizes-mb", [64, 512, 2048], "transfer sizes in MB")
    option(parser, "--repeats", 9, "repetitions of each transfer")
    option(parser, "--joins", 3, "joins per variant of the part steps; half as many on an unthrottled link")
    option(parser, "--faults", 5, "faults of each kind")
    option(parser, "--fault-mb", 512, "state size in MB for the part faults")
    option(parser, "--stopped-s", 10.0, "seconds for which the stalled reader stops reading")


def measure(options: Namespace) -> Result:
    return {name: PARTS[name].measure(options) for name in counted(options.parts, "part")}


def tables(result: Result) -> list[Table]:
    return [part.table(result[name]) for name, part in PARTS.items() if name in result]


def failures(result: Result) -> list[str]:
    """Check the invariants that must hold under any load."""
    said = [
        f"steps: {entry['system']}: {entry['steps_that_differ']} steps differ between groups"
        for entry in result.get("steps", [])
        if entry["steps_that_differ"]
    ]
    return said + (faults.failures(result["faults"]) if "faults" in result else [])


NOTES = [
    "transfer: between two processes over loopback, until the state is complete in the receiver's preallocated, warm "
    "tensors. An HTTPTransport cannot receive in place, and the time to copy into those tensors is not counted.",
    "Our transfer computes checksums on both sides (xxh3). torchft and the raw copy have none.",
    "Memory that a transport allocates is new to the process, as it is in a joining process.",
    "CPU s/GB: the total of donor and receiver. On a shared machine it is more reliable than GB/s.",
    "memory: the increase in resident memory during the transfer, as a multiple of the state's size.",
    "steps: all steps of the two training groups that overlap the time from the third group's request to join until its "
    "first commit as one of three. throttled: kernel pacing limits the donors' sockets so that the download takes about "
    "20 steps. *two groups* and *three groups* are the 30 steps before the join and the 30 after all are in sync. On few "
    "shared cores, three groups are slower than two even without a fetch.",
    "steps, compute: with *cpu*, the model computes on the cores that all groups share (plus a sleep of 30 ms). With "
    "*device*, a sleep of 100 ms that uses no CPU simulates a separate device for each group. Gradients (of one row), "
    "reduction, vote, optimizer, download, copies and catch-up are real, and run on the shared cores.",
    "steps: one step of each join includes the quorum change, and copies what readers still need. If a join lasts more "
    "than 20 steps, the p95 hardly reflects that step, so check the worst step too.",
]
