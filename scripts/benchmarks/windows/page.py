"""The summary rows of ``bench windows`` for docs/benchmarks.md."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from benchmarks.harness.bench import Result
from benchmarks.harness.summary import NOT_MEASURED, Cell, Line, find, mean_count, series


def lines(result: Result) -> list[Line]:
    def cells(key: str, make: Callable[[list[float]], Cell]) -> list[Cell]:
        found = [find(result.get("systems", []), system=system) for system in ("torchft_plus", "torchft")]
        return [one_cell(one, key, make) for one in found]

    def one_cell(one: Mapping[str, Any] | None, key: str, make: Callable[[list[float]], Cell]) -> Cell:
        if not one or not one["kills"]:
            return NOT_MEASURED
        left = [kill[key] for kill in one["kills"] if not kill["died"]]
        return make(left) if left else "no survivor"

    return [
        Line("Inner steps lost to a kill during a DiLoCo sync", *cells("lost", mean_count)),
        Line("The survivor's stall in that sync, s", *cells("stall_s", series)),
    ]
