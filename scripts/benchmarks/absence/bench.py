"""``bench absence``: the cost to a healthy group when another restarts with a slow data reader, or saves slowly."""

from __future__ import annotations

import signal
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from itertools import pairwise
from statistics import median
from typing import Any

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import ChildFailed, Worker
from benchmarks.harness.report import counted
from benchmarks.harness.stage import Stage

READ_S, COMPUTE_S = 0.06, 0.24
TIMEOUT_MS = 6_000
CALM_STEPS = 15
MAX_STEPS = 1_000
Line = dict[str, Any]


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--rounds", 3, "number of restarts, and of saves")
    option(parser, "--position", 10_000, "the reader's position at the first kill")


def measure(options: Namespace) -> Result:
    rows: list[Line] = []
    with Stage(options, "absence") as stage:
        _, address = stage.lighthouse(1, 2, "--timeout_ms", str(TIMEOUT_MS))
        said: Line = {}

        def start(name: str, slow_from: int, on_line: Callable[[Line], None] | None) -> Worker:
            worker = stage.worker(name, "absence.worker", on_line)
            times = {"read_s": READ_S, "compute_s": COMPUTE_S, "save_s": 3 * TIMEOUT_MS / 1000}
            worker.send(lighthouse=address, replica_id=name, slow_from=slow_from, **times)
            return worker

        slow_from = options.position - 2 * CALM_STEPS
        survivor, other = start("replica_0", slow_from, None), start("replica_1", slow_from, said.update)
        while survivor.receive()["position"] < options.position - CALM_STEPS:
            pass
        for what in counted(("return", "save") * options.rounds, "absence"):
            calm = [survivor.receive() for _ in range(CALM_STEPS)]
            position, evictions = said["position"], _evictions(stage)
            other.process.send_signal(signal.SIGKILL if what == "return" else signal.SIGUSR1)
            other = start("replica_1", 0, said.update) if what == "return" else other
            gaps = _gaps([calm[-1], *_until_it_is_back(survivor)])
            evicted = _evictions(stage) - evictions - (what == "return")
            row = {"what": what, "position": position, "reads": said["reads"], "evicted": evicted}
            rows.append(row | {"steps": len(gaps), "normal_s": median(_gaps(calm)), "longest_s": max(gaps)})
    return {"absences": rows}


def _until_it_is_back(survivor: Worker) -> list[Line]:
    """The survivor's steps until the other group has left, returned and contributed twice."""
    lines: list[Line] = []
    while [line["groups"] for line in lines[-3:]] != [1, 2, 2]:
        if len(lines) >= MAX_STEPS:
            raise ChildFailed(f"the other group has not recovered after {MAX_STEPS} steps")
        lines.append(survivor.receive())
    return lines


def _gaps(lines: list[Line]) -> list[float]:
    return [b["time"] - a["time"] for a, b in pairwise(lines)]


def _evictions(stage: Stage) -> int:
    return stage.events.read_text().count('"kind": "lost"')


def tables(result: Result) -> list[Table]:
    rows = [
        {
            "absence": one["what"],
            "at position": one["position"],
            "batches read": one["reads"] if one["what"] == "return" else "-",
            "steps": one["steps"],
            "normal s": f"{one['normal_s']:.3f}",
            "longest / normal": f"{one['longest_s'] / one['normal_s']:.3f}",
            "evicted": one["evicted"],
        }
        for one in result["absences"]
    ]
    title = "The healthy group's steps, from the kill or save until the other group has contributed twice"
    return [table_of(title, rows)]


def failures(result: Result) -> list[str]:
    """Only killed groups may be evicted."""
    return [f"a group was evicted during a {one['what']}" for one in result["absences"] if one["evicted"]]


NOTES = [
    f"Two groups. Reading a batch takes {1000 * READ_S:.0f} ms. A sleep of {1000 * COMPUTE_S:.0f} ms simulates the "
    "device, and a group that is catching up skips it, as under TorchTitan. The first incarnation runs up to the "
    "position without these delays.",
    f"save: one group is busy for 3 x timeout_ms ({TIMEOUT_MS}). batches read: by the restarted process until it has "
    "recovered.",
]
