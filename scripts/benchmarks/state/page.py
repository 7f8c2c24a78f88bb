"""The summary rows and plot of ``bench state`` for docs/benchmarks.md."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import product
from typing import Any

from benchmarks.harness.bench import Result
from benchmarks.harness.plots import COLOURS, figure
from benchmarks.harness.summary import NOT_MEASURED, Cell, Figure, Line, exact, find
from benchmarks.state.transfer import TITLES

MODE_COLOURS = {
    "ours": COLOURS["torchft_plus"],
    "http": COLOURS["torchft"],
    "pg": COLOURS["torchft tuned"],
    "raw": COLOURS["plain torch"],
}


def lines(result: Result) -> list[Line]:
    transfers = result.get("transfer", [])
    size_mb = max((one["size_mb"] for one in transfers), default=0)
    modes = {"here": "ours", "torchft": "http", "tuned": "pg", "plain": "raw"}
    found = {who: find(transfers, size_mb=size_mb, mode=mode) for who, mode in modes.items()}

    def memory(one: Mapping[str, Any] | None) -> Cell:
        return exact(round(one["donor_extra"] + one["receiver_extra"], 2) if one else None)

    def speed(one: Mapping[str, Any] | None) -> Cell:
        return Figure(one["gb_s"], one["gb_s_low"], one["gb_s_high"]) if one else NOT_MEASURED

    size = f" of {size_mb} MB" if size_mb else ""
    return [
        Line(
            f"Transfer{size} of state, GB/s",
            **{who: speed(one) for who, one in found.items()},
            more_is_better=True,
        ),
        Line(
            "Extra memory on both sides, relative to the state",
            **{who: memory(one) for who, one in found.items()},
        ),
        *_steps(result.get("steps", [])),
    ]


def _steps(entries: Sequence[Mapping[str, Any]]) -> list[Line]:
    """Survivors' steps during a download, relative to normal, with a sleep in place of the device."""

    def cell(system: str, throttled: bool, place: int, base: int) -> Cell:
        entry = find(entries, system=system, compute="device", throttled=throttled)
        return exact(entry["during_ms"][place] / entry["normal_ms"][base] if entry else None)

    links = ((True, "a slow link"), (False, "a fast link"))
    kinds = (("p95 step", 1, 1, "p95"), ("worst step", 2, 0, "median"))
    return [
        Line(
            f"Survivors' {what} during a join over {link}, relative to the normal {of}",
            *(cell(system, throttled, place, base) for system in ("torchft_plus", "torchft")),
        )
        for (throttled, link), (what, place, base, of) in product(links, kinds)
    ]


def draw(result: Result) -> Any:
    """Plot GB/s by size and transport. Omits memcpy, which would dwarf the rest."""
    if not result.get("transfer"):
        return None
    drawn = figure(8, 3.5)
    axes = drawn.subplots()
    entries = result["transfer"]
    sizes = sorted({one["size_mb"] for one in entries})
    modes = [mode for mode in MODE_COLOURS if any(one["mode"] == mode for one in entries)]
    width = 0.8 / len(modes)
    for number, mode in enumerate(modes):
        own = [one for one in entries if one["mode"] == mode]
        places = [sizes.index(one["size_mb"]) + (number - (len(modes) - 1) / 2) * width for one in own]
        spread = [
            [one["gb_s"] - one["gb_s_p10"] for one in own],
            [one["gb_s_p90"] - one["gb_s"] for one in own],
        ]
        axes.bar(
            places,
            [one["gb_s"] for one in own],
            width,
            yerr=spread,
            label=TITLES[mode],
            color=MODE_COLOURS[mode],
            error_kw={"linewidth": 1, "alpha": 0.6},
        )
    axes.set_xticks(range(len(sizes)), [f"{size} MB" for size in sizes])
    axes.set_ylabel("GB/s, median and p10..p90")
    axes.set_ylim(bottom=0)
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3, axis="y")
    return drawn
