"""The summary rows of ``bench dead-nic`` for docs/benchmarks.md."""

from __future__ import annotations

from benchmarks.dead_nic.figures import goodput
from benchmarks.harness.bench import Result
from benchmarks.harness.summary import NOT_MEASURED, Cell, Line, exact

_TITLES = {
    "constant-4": "Goodput after one group's NIC has died for good (here: constant batch, 4 micro-batches a group)",
    "elastic": "The same with an elastic batch",
}


def lines(result: Result) -> list[Line]:
    def cell(name: str) -> Cell:
        return exact(goodput(result, name)) if name in result.get("jobs", {}) else NOT_MEASURED

    return [
        Line(title, cell(name), NOT_MEASURED, cell("torchft"), cell("torchrun"), more_is_better=True)
        for name, title in _TITLES.items()
    ]
