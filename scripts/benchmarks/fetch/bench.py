"""``bench fetch``: what a returning group fetches with a frozen base model, and the cost of many small tensors."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from statistics import median
from typing import Any

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import Worker
from benchmarks.harness.report import counted
from benchmarks.harness.stage import Stage


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--repeats", 5, "repetitions of each fetch")
    option(parser, "--layers", 32, "frozen layers of 4 MiB, each with an adapter of rank 1")
    option(parser, "--tensors", [4_000, 16_000], "numbers of small tensors")
    option(parser, "--tensor-bytes", [64, 4_096], "sizes of a small tensor")


def measure(options: Namespace) -> Result:
    with Stage(options, "fetch") as stage:
        donor, joiner = stage.worker("donor", "fetch.worker"), stage.worker("joiner", "fetch.worker")
        frozen = [
            [_fetch(donor, joiner, {"layers": options.layers}, same_base) for same_base in (True, False)]
            for _ in range(options.repeats)
        ]
        small = [
            _small(donor, joiner, count, size_bytes, options.repeats)
            for size_bytes in counted(options.tensor_bytes, "size")
            for count in options.tensors
        ]
    return {"frozen": frozen, "small": small}


def _small(donor: Worker, joiner: Worker, count: int, size_bytes: int, repeats: int) -> Result:
    states = ({"count": count, "size_bytes": size_bytes}, {"count": 1, "size_bytes": count * size_bytes})
    pairs = [[_fetch(donor, joiner, state, same_base=False) for state in states] for _ in range(repeats)]
    return states[0] | {"pairs": pairs}


def _fetch(donor: Worker, joiner: Worker, state: dict[str, int], same_base: bool) -> Result:
    donor.send(call="serve", state=state)
    offer = donor.receive()
    joiner.send(call="fetch", state=state, same_base=same_base, address=offer["address"])
    got = joiner.receive()
    return got | {"seconds": got["seconds"] + offer["seconds"], "right": got["digest"] == offer["digest"]}


def _spread(values: list[float]) -> str:
    middle, least, most = (f"{float(f'{one:.3g}'):g}" for one in (median(values), min(values), max(values)))
    return f"{middle} ({least} to {most})"


def _time_ratios(pairs: list[list[Result]]) -> list[float]:
    return [first["seconds"] / second["seconds"] for first, second in pairs]


def tables(result: Result) -> list[Table]:
    pairs = result["frozen"]
    frozen: dict[str, Any] = {
        "state MB": round(pairs[0][0]["state_bytes"] / 1e6),
        "bytes fetched, of the state's size": _spread(
            [one["bytes"] / one["state_bytes"] for one, _ in pairs]
        ),
        "time, of a fetch with another base": _spread(_time_ratios(pairs)),
    }
    small: list[dict[str, Any]] = [
        {
            "tensors": row["count"],
            "bytes each": row["size_bytes"],
            "time, of one tensor of the same bytes": _spread(_time_ratios(row["pairs"])),
            "us per tensor": _spread([1e6 * one["seconds"] / row["count"] for one, _ in row["pairs"]]),
            "joiner's peak memory, bytes per tensor": max(one["memory"] for one, _ in row["pairs"])
            // row["count"],
        }
        for row in result["small"]
    ]
    return [table_of("a frozen base with adapters", [frozen]), table_of("many small tensors", small)]


def failures(result: Result) -> list[str]:
    """Every fetch ends with the donor's state."""
    pairs = result["frozen"] + [pair for row in result["small"] for pair in row["pairs"]]
    wrong = sum(not one["right"] for pair in pairs for one in pair)
    return [f"{wrong} fetches ended with another state than the donor's"] if wrong else []


NOTES = [
    "Two processes over loopback. Cells show the median, and the range over the repetitions.",
    "The time includes the donor's capture and checksums, the manifest, the transfer and loading the tensors.",
    "The frozen state includes the adapters' AdamW state. Their names lie between those of the frozen weights.",
    "Each tensor costs a fixed time in Python, so the ratio to one tensor grows as the tensors get smaller.",
]
