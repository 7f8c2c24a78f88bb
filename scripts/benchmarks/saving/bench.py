"""``bench saving``: how long a checkpoint delays each group, if the storage needs 20 steps to write it."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from statistics import median
from typing import Any

from benchmarks.harness.bench import Result, Table, option
from benchmarks.harness.children import wait_until
from benchmarks.harness.stage import Stage

SAVE_STEPS, WINDOW = 20, 26
MODES = ("none", "background", "foreground")
GROUPS = ("replica_0", "replica_1")


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--rounds", 5, "saves of each kind")
    option(parser, "--step-ms", 150, "the computation of a step, which is a sleep")
    option(parser, "--state-mb", 32, "the size of the state")


def measure(options: Namespace) -> Result:
    modes = ["none", *MODES * options.rounds]
    windows: dict[str, list[dict[str, Any]]] = {name: [] for name in GROUPS}
    with Stage(options, "run") as stage:
        _, address = stage.lighthouse(2, 2)
        setup = {"lighthouse": address, "folder": str(stage.folder / "checkpoints"), "modes": modes}
        setup |= {"window": WINDOW, "save_steps": SAVE_STEPS}
        setup |= {"step_s": options.step_ms / 1000, "state_mb": options.state_mb}
        workers = [stage.worker(name, "saving.worker", windows[name].append) for name in GROUPS]
        for name, worker in zip(GROUPS, workers, strict=True):
            worker.send(replica_id=name, **setup)
        for count in range(1, len(modes) + 1):
            wait_until(
                lambda count=count: all(len(seen) >= count for seen in windows.values()),
                f"a window of steps, see {workers[0].log}",
            )
    return {"rows": [row for seen in windows.values() for row in analyse(seen[1:])]}


def analyse(windows: list[dict[str, Any]]) -> list[Result]:
    """Return one group's row for each mode. Times are in steps without a save."""
    calm = [window["steps_s"] for window in windows if window["mode"] == "none"]
    step_s, window_s = median(one for steps in calm for one in steps), median(map(sum, calm))
    group = "writer" if any(window["writes_s"] for window in windows) else "other"
    return [
        {
            "group": group,
            "mode": mode,
            "delays": [(sum(window["steps_s"]) - window_s) / step_s for window in own],
            "writes": [one / step_s for window in own for one in window["writes_s"]],
        }
        for mode in MODES
        for own in [[window for window in windows if window["mode"] == mode]]
    ]


def tables(result: Result) -> list[Table]:
    header = ["save", "group", "storage, steps", "delay in steps, median", "largest"]
    rows = [
        [
            row["mode"],
            row["group"],
            f"{median(row['writes']):.1f}" if row["writes"] else "-",
            f"{median(row['delays']):.2f}",
            f"{max(row['delays']):.2f}",
        ]
        for row in sorted(result["rows"], key=lambda row: MODES.index(row["mode"]))
    ]
    return [(f"The delay of {WINDOW} steps that begin with a save", header, rows)]


def failures(result: Result) -> list[str]:
    """A save in the background must delay no group by more than one step."""
    return [
        f"a save in the background delayed the {row['group']} group by {median(row['delays']):.1f} steps"
        for row in result["rows"]
        if row["mode"] == "background" and median(row["delays"]) > 1
    ]


NOTES = [
    "Two groups of one rank sleep in place of computing. The sync of a checkpoint's file sleeps for "
    f"{SAVE_STEPS} steps. Windows without a save, with one in the background and with one in the foreground alternate "
    "in one run.",
    "delay: a window's time minus the median of those without a save, divided by the median step. The rows without a "
    "save show the noise.",
]
