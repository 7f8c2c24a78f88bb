"""``bench compression``: the traffic, time and error of a gradient sync in fp32, bf16, int8 and fp8."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from typing import Any

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.figures import summarize
from benchmarks.harness.report import counted
from benchmarks.harness.stage import Stage

DEADLINE_S = 300.0
MEBI = 1024 * 1024


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--rounds", 20, "syncs per mode")
    option(parser, "--sizes", [2, 4], "numbers of groups")
    option(parser, "--modes", ["fp32", "bf16", "int8", "fp8"], "codecs")
    option(parser, "--width", 384, "width of the model")
    option(parser, "--layers", 3, "number of layers of the model")


def measure(options: Namespace) -> Result:
    from torch.distributed import TCPStore  # Importing torch at the top would slow the start of every bench.

    setup = {name: getattr(options, name) for name in ("modes", "rounds", "width", "layers")}
    groups: Result = {}
    for size in counted(options.sizes, "size"):
        store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        with Stage(options, str(size)) as stage:
            workers = [stage.worker(f"member-{rank}", "compression.worker") for rank in range(size)]
            for rank, worker in enumerate(workers):
                worker.send(rank=rank, size=size, store_port=store.port, **setup)
            groups[str(size)] = [worker.receive(DEADLINE_S) for worker in workers]
    return {"groups": groups, **setup}


def tables(result: Result) -> list[Table]:
    first = result["modes"][0]
    return [
        table_of(
            f"{size} groups, {members[0][first]['elements'] / 1e6:.1f} M gradients",
            [_row(members, mode, first) for mode in result["modes"]],
        )
        for size, members in result["groups"].items()
    ]


def _row(members: list[Result], mode: str, baseline: str) -> dict[str, object]:
    times = summarize([1000 * max(one) for one in zip(*(m[mode]["seconds"] for m in members), strict=True)])
    return {
        "mode": mode,
        "received MiB per group": f"{_bytes(members, mode) / MEBI:.2f}",
        "of fp32": f"{_bytes(members, mode) / _bytes(members, baseline):.3f}",
        "ms per sync": f"{times.median:.1f}",
        "p10..p90": f"{times.p10:.1f}..{times.p90:.1f}",
        "relative error": f"{members[0][mode]['relative_error']:.2e}",
        "largest error": f"{members[0][mode]['largest_error']:.2e}",
    }


def failures(result: Result) -> list[str]:
    """Members must hold identical bits."""
    return [
        f"{mode} with {size} groups: the members' results differ"
        for size, members in result["groups"].items()
        for mode in result["modes"]
        if len({member[mode]["digest"] for member in members}) > 1
    ]


def _bytes(members: list[dict[str, Any]], mode: str) -> float:
    """Mean bytes received per member and sync."""
    each = [count for member in members for count in member[mode]["received_bytes"]]
    return sum(each) / len(each)


NOTES = [
    "Each group reduces the gradients of a different batch of a small language model. All processes run on this machine, "
    "with one thread each.",
    "received: bytes that the kernel counted on the communicator's connections (TCP_INFO), including flags and gloo's "
    "headers.",
    "time: from posting to averaged gradients, on the slowest group. Over loopback this measures the CPU, not the "
    "network.",
    "relative error: the norm of the error divided by the norm of the exact (fp64) average. largest: the largest error "
    "of any element, divided by the largest magnitude.",
    "The results of all groups are compared bit for bit.",
]
