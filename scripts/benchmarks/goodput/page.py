"""The summary rows and plot of ``bench goodput`` for docs/benchmarks.md."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Any

from benchmarks.goodput.scenarios import SCENARIOS
from benchmarks.harness.bench import Result
from benchmarks.harness.plots import COLOURS, figure
from benchmarks.harness.summary import FAILED, NOT_MEASURED, Cell, Line, digits, exact, find

ROW_COLOURS = {
    "torchft_plus": COLOURS["torchft_plus"],
    "torchft default": COLOURS["torchft"],
    "torchft tuned": COLOURS["torchft tuned"],
    "torchft tuned, allreduce": COLOURS["torchft tuned"],
    "checkpoint-restart": COLOURS["plain torch"],
    "launcher, zygote": "C4",
}


def lines(result: Result) -> list[Line]:
    rows = result.get("goodput", {}).get("rows", [])

    def best(prefix: str) -> Mapping[str, Any]:
        """The system's variant that commits the most."""
        own = [row for row in rows if row["name"].startswith(prefix)]
        return max(own, key=lambda row: row.get("tokens_per_s", -1.0), default={})

    names = {"here": "torchft_plus", "torchft": "torchft default", "tuned": "torchft tuned"}
    found = {who: best(prefix) for who, prefix in {**names, "plain": "checkpoint-restart"}.items()}

    def cells(key: str) -> dict[str, Cell]:
        return {who: exact(row.get(key)) if key in row or not row else FAILED for who, row in found.items()}

    rates, launched = cells("tokens_per_s"), best("launcher, zygote")
    preloaded = rates | {
        "here": exact(launched.get("tokens_per_s")) if not launched.get("ended_early") else FAILED
    }
    under_kills = [
        Line("Committed tokens/s with periodic kills", **rates, more_is_better=True),
        Line("With our launcher, which restarts from a preloaded process", **preloaded, more_is_better=True),
        Line(
            "Tokens/s with periodic kills, relative to no failures", **cells("share_raw"), more_is_better=True
        ),
        Line("The same, corrected for absent groups", **cells("share_corrected"), more_is_better=True),
    ]
    return under_kills + [_fault(name, result.get("scenarios", [])) for name in SCENARIOS]


def _fault(name: str, outcomes: Iterable[Mapping[str, Any]]) -> Line:
    def cell(system: str) -> Cell:
        outcome = find(outcomes, scenario=name, system=system)
        if outcome is None:
            return NOT_MEASURED
        if outcome["error"]:
            return FAILED
        share = outcome["share"]
        ended_s = outcome["ended_s"]
        return exact(
            share, "" if ended_s is None else f"{digits(share)}, all ended after {digits(ended_s)} s"
        )

    return Line(
        f"{SCENARIOS[name].title}: the other groups' steps, relative to no fault",
        *map(cell, ("torchft_plus", "torchft default", "torchft tuned")),
        more_is_better=True,
    )


def draw(result: Result) -> Any:
    """Committed tokens over time, under kills."""
    if not result["goodput"]["rows"]:
        return None
    drawn = figure(8, 4)
    axes = drawn.subplots()
    for row in result["goodput"]["rows"]:
        if not row.get("timeline"):
            continue  # a job that never trained
        counts = [count / 1e3 for _, count in sorted(row["timeline"])]
        seconds = range(len(counts) + 1)
        colour = ROW_COLOURS.get(row["name"], "C7")
        dashes = "--" if "allreduce" in row["name"] else "-"  # another variant of the system
        axes.plot(seconds, list(accumulate(counts, initial=0.0)), dashes, label=row["name"], color=colour)
        if row["name"] == "torchft_plus":
            undisturbed = [row["undisturbed_tokens_per_s"] * second / 1e3 for second in seconds]
            axes.plot(seconds, undisturbed, ":", label="the same, undisturbed", color=colour, linewidth=1)
    axes.set_xlabel("seconds")
    axes.set_ylabel("thousand tokens committed")
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3)
    return drawn
