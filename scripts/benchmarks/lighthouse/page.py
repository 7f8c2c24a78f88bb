"""The summary rows and plot of ``bench lighthouse`` for docs/benchmarks.md."""

from __future__ import annotations

from typing import Any

from benchmarks.harness.bench import Result
from benchmarks.harness.figures import summarize
from benchmarks.harness.plots import COLOURS, figure, logarithmic
from benchmarks.harness.summary import Cell, Line, find, series

ROUNDS = (16, 128, 512, 1024)
"""The group counts shown in the summary rows."""


def lines(result: Result) -> list[Line]:
    def cell(system: str, groups: int) -> Cell:
        load = find(result.get("loads", []), system=system, groups=groups)
        return series(load["round_ms"] if load else [])

    return [
        Line(
            f"Quorum round with {groups} groups, ms",
            cell("torchft_plus", groups),
            cell("torchft", groups),
        )
        for groups in ROUNDS
    ]


def draw(result: Result) -> Any:
    """Plot round time by group count."""
    if not result["loads"]:
        return None
    drawn = figure(8, 3.5)
    axes = drawn.subplots()
    for system in ("torchft_plus", "torchft"):
        loads = [load for load in result["loads"] if load["system"] == system and load["round_ms"]]
        if not loads:
            continue
        loads.sort(key=lambda load: load["groups"])
        groups, figures = [load["groups"] for load in loads], [summarize(load["round_ms"]) for load in loads]
        axes.plot(groups, [one.median for one in figures], "o-", label=system, color=COLOURS[system])
        low, high = [one.p10 for one in figures], [one.p90 for one in figures]
        axes.fill_between(groups, low, high, alpha=0.2, color=COLOURS[system])
    axes.set_xscale("log", base=2)
    axes.set_yscale("log")
    logarithmic(axes.yaxis)
    ticks = sorted({load["groups"] for load in result["loads"]})
    axes.set_xticks(ticks, [str(tick) for tick in ticks])
    axes.set_xlabel("replica groups")
    axes.set_ylabel("a round, ms: median and p10..p90")
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3)
    return drawn
