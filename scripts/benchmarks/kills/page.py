"""The summary rows of ``bench kills`` for docs/benchmarks.md."""

from __future__ import annotations

from benchmarks.harness.bench import Result
from benchmarks.harness.summary import NOT_MEASURED, Cell, Line, exact
from benchmarks.kills.figures import measured

_TITLES = {
    "constant-4": "Goodput through kills with slow restarts (here: constant batch, 4 micro-batches a group)",
    "constant-1": "The same with a constant batch of 1 micro-batch a group",
    "spare": "The same with a constant batch and a hot spare, whose devices count",
    "elastic": "The same with an elastic batch",
}


def lines(result: Result) -> list[Line]:
    def cell(name: str) -> Cell:
        return exact(measured(result, name)) if name in result.get("jobs", {}) else NOT_MEASURED

    return [
        Line(title, cell(name), NOT_MEASURED, cell("torchft"), cell("torchrun"), more_is_better=True)
        for name, title in _TITLES.items()
    ]
