"""The summary rows of ``bench straggler`` for docs/benchmarks.md."""

from __future__ import annotations

from benchmarks.harness.bench import Result
from benchmarks.harness.summary import NOT_MEASURED, Cell, Line, find, series


def lines(result: Result) -> list[Line]:
    def cell(mode: str) -> Cell:
        row = find(result.get("rows", []), mode=mode)
        return series(row["shares"]) if row else NOT_MEASURED

    what = "Share of the throughput kept with one of three groups 3 x slower (here: constant batch)"
    return [Line(what, cell("constant"), cell("torchft"), plain=cell("ddp"), more_is_better=True)]
