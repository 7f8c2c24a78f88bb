"""``bench windows``: how many inner steps a survivor loses when one of two DiLoCo groups dies in a sync."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from dataclasses import asdict, dataclass
from itertools import pairwise
from statistics import median
from typing import Any

from benchmarks.harness.bench import Result, Table, option
from benchmarks.harness.children import wait_until
from benchmarks.harness.report import counted, progress
from benchmarks.harness.stage import Stage

SYNC_EVERY = 20
STEP_S = 0.02
DIE_AT, AFTER = 3, 3
"""The sync in which the victim dies, and the survivor's syncs after it."""


@dataclass(frozen=True, slots=True)
class Kill:
    """The survivor's outcome."""

    lost: int
    """Inner steps that it ran beyond those that its syncs need."""
    stall_s: float
    """Its longest time from one inner step to the next, minus a normal one."""
    died: bool


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--kills", 3, "kills per system")


def measure(options: Namespace) -> Result:
    results: list[Result] = []
    for system in options.systems:
        kills = [asdict(_run(options, system, number)) for number in counted(range(options.kills), "kill")]
        results.append({"system": system, "kills": kills})
        progress(*_row(results[-1]))
    return {"systems": results}


def _run(options: Namespace, system: str, number: int) -> Kill:
    seen: list[dict[str, Any]] = []
    with Stage(options, str(number), system) as stage:
        _, address = stage.lighthouse(1, 2)
        setup = {"system": system, "lighthouse": address, "sync_every": SYNC_EVERY, "step_s": STEP_S}
        survivor = stage.worker("survivor", "windows.worker", seen.append)
        victim = stage.worker("victim", "windows.worker")
        survivor.send(replica_id="survivor", die_at=0, **setup)
        victim.send(replica_id="victim", die_at=DIE_AT, **setup)
        wait_until(lambda: seen and not victim.alive, f"the victim's death, see {victim.log}")
        last = seen[-1]["syncs"] + AFTER
        wait_until(lambda: seen[-1]["syncs"] >= last or not survivor.alive, f"syncs, see {survivor.log}")
    final = next((line for line in seen if line["syncs"] >= last), None)
    if final is None:
        return Kill(0, 0.0, died=True)
    gaps = [b["time"] - a["time"] for a, b in pairwise(seen)]
    return Kill(final["total"] - final["syncs"] * SYNC_EVERY, max(gaps) - median(gaps), died=False)


def tables(result: Result) -> list[Table]:
    header = ["system", "kills", "survivor crashed", "inner steps lost", "window length", "stall s, median"]
    title = "One of two DiLoCo groups is killed during a sync"
    return [(title, header, [_row(one) for one in result["systems"]])]


def _row(result: Result) -> list[str]:
    left = [kill for kill in result["kills"] if not kill["died"]]
    return [
        result["system"],
        str(len(result["kills"])),
        str(len(result["kills"]) - len(left)),
        ", ".join(str(kill["lost"]) for kill in left) or "-",
        str(SYNC_EVERY),
        f"{median(kill['stall_s'] for kill in left):.2f}" if left else "-",
    ]


def failures(result: Result) -> list[str]:
    """torchft_plus must lose nothing."""
    return [
        f"torchft_plus lost {kill['lost']} inner steps"
        for one in result["systems"]
        if one["system"] == "torchft_plus"
        for kill in one["kills"]
        if kill["lost"] or kill["died"]
    ]


NOTES = [
    f"Two single-process groups run DiLoCo with sync_every = {SYNC_EVERY}, using each system's own class and defaults. "
    f"One is killed just before it sends its pseudo-gradient for sync {DIE_AT}, and is not restarted.",
    f"inner steps lost: the inner steps that the survivor took until {AFTER} syncs later, minus {SYNC_EVERY} for each "
    "sync.",
]
