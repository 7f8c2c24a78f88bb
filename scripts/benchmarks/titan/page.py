"""The summary rows of ``bench titan`` for docs/benchmarks.md."""

from __future__ import annotations

from benchmarks.harness.bench import Result
from benchmarks.harness.summary import NOT_MEASURED, Cell, Figure, Line, find
from benchmarks.titan.bench import CONSTANT, ELASTIC, STOCK


def lines(result: Result) -> list[Line]:
    def cell(job: str) -> Cell:
        row = find(result.get("rows", []), job=job)
        ends = ("", "_low", "_high")
        return Figure(*(row["wall_ratio"][f"median{end}"] for end in ends)) if row else NOT_MEASURED

    return [
        Line(
            f"TorchTitan's step time with {batch} batch, relative to one stock job",
            cell(job),
            NOT_MEASURED,
            plain=cell(STOCK),
        )
        for batch, job in (("a constant", CONSTANT), ("an elastic", ELASTIC))
    ]
