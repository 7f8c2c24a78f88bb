"""The summary rows and plot of ``bench recovery`` for docs/benchmarks.md."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from benchmarks.harness.bench import Result
from benchmarks.harness.figures import summarize
from benchmarks.harness.plots import COLOURS, figure, logarithmic
from benchmarks.harness.summary import NOT_MEASURED, Cell, Line, exact, mean_count, series
from benchmarks.systems.groups import VARIANTS

LEAST_STALL_S = 1e-3
"""Shorter gaps are clamped to this, because the axis is logarithmic."""


def lines(result: Result) -> list[Line]:
    variants = {one["variant"]: one["kills"] for one in result.get("variants", [])}

    def cells(make: Callable[[Sequence[Mapping[str, Any]]], Cell], *names: str) -> list[Cell]:
        return [make(variants[name]) if variants.get(name) else NOT_MEASURED for name in names]

    def stall(kills: Sequence[Mapping[str, Any]]) -> Cell:
        left = [kill["stall_s"] for kill in kills if kill["stall_s"] is not None]
        return series(left) if left else "no survivor"

    def deaths(kills: Sequence[Mapping[str, Any]]) -> Cell:
        count = sum(kill["survivors_died"] > 0 for kill in kills)
        return exact(count / len(kills), f"{count} of {len(kills)}")

    def lost(kills: Sequence[Mapping[str, Any]]) -> Cell:
        left = [kill["steps_lost"] for kill in kills if kill["stall_s"] is not None]
        return mean_count(left) if left else "no survivor"

    ddp, single = ("torchft", "torchft-tuned"), ("torchft-allreduce", "torchft-tuned-allreduce")
    return [
        Line("Survivors' stall after a kill, s", *cells(stall, "plus", *ddp)),
        Line("The same if no launcher reports the exit, s", *cells(stall, "plus-unreported", *ddp)),
        Line("The same for torchft without its DDP, s", *cells(stall, "plus", *single)),
        Line("Kills that also crashed the survivors", *cells(deaths, "plus", *ddp)),
        Line("Steps that survivors lose per kill", *cells(lost, "plus", *ddp)),
        Line("The same, torchft without its DDP", *cells(lost, "plus", *single)),
    ]


def draw(result: Result) -> Any:
    """A dot per kill, and a line per median."""
    if not result["variants"]:
        return None
    drawn = figure(8, 3.2)
    axes = drawn.subplots()
    variants = result["variants"]
    for place, variant in enumerate(variants):
        stalls = [kill["stall_s"] for kill in variant["kills"] if kill["stall_s"] is not None]
        shown = [max(LEAST_STALL_S, stall) for stall in stalls]
        known = VARIANTS.get(variant["variant"])
        tuned = " tuned" if known is not None and known.tuning else ""
        colour = COLOURS.get(f"{known.system}{tuned}" if known is not None else "", "C7")
        # Side by side rather than on top of each other.
        heights = [place + 0.3 * ((number % 5) / 4 - 0.5) for number in range(len(shown))]
        axes.plot(shown, heights, "o", markersize=4, alpha=0.6, color=colour)
        if shown:
            axes.plot([summarize(shown).median] * 2, [place - 0.3, place + 0.3], color=colour, linewidth=2)
        elif variant["kills"]:
            axes.annotate(
                "no survivor", (0.02, place), xycoords=("axes fraction", "data"), fontsize=8, va="center"
            )
    axes.set_xscale("log")
    logarithmic(axes.xaxis)
    axes.set_yticks(range(len(variants)), [variant["title"] for variant in variants], fontsize=8)
    axes.invert_yaxis()
    axes.set_xlabel("Survivors' stall after a kill, s")
    axes.grid(alpha=0.3, axis="x")
    return drawn
