"""``bench state``, part *faults* (torchft_plus only): a dead donor, a bit flip, a stalled reader, and copy on commit's
cost.
"""

from __future__ import annotations

from argparse import Namespace
from typing import Any

from benchmarks.harness.bench import Result, Table
from benchmarks.harness.figures import quantile
from benchmarks.harness.stage import Stage

MB = 1 << 20
STEPS = 100


def measure(options: Namespace) -> dict[str, Any]:
    """Run every case."""
    size_bytes = options.fault_mb * MB
    result: Result = {"size_mb": options.fault_mb, "kills": [], "flips": []}
    for run in range(options.faults):
        result["kills"].append(_fetch(options, size_bytes, run, kill=True))
        result["flips"].append(_fetch(options, size_bytes, run, kill=False))
    with Stage(options, "deaf") as stage:
        trainer = stage.worker("trainer", "state.faults_worker")
        trainer.send(call="train", size_bytes=size_bytes, steps=STEPS, stopped_s=options.stopped_s)
        result["read"] = trainer.receive()
    result["stopped_s"] = options.stopped_s
    return result


def _fetch(options: Namespace, size_bytes: int, run: int, *, kill: bool) -> dict[str, Any]:
    with Stage(options, f"{'kill' if kill else 'flip'}-{run}") as stage:
        donors = [stage.worker(f"donor-{index}", "state.worker") for index in range(2 if kill else 1)]
        joiner = stage.worker("joiner", "state.faults_worker")
        for donor in donors:
            donor.send(role="donor", system="torchft_plus", size_bytes=size_bytes, only_downloads=True)
        for donor in donors:
            donor.receive()
            donor.receive()
            donor.send(mode="ours", step=1)
        addresses = [donor.receive()["offer"] for donor in donors]
        if kill:
            joiner.send(
                call="fetch", size_bytes=size_bytes, step=1, donors=addresses, kill=donors[0].process.pid
            )
        else:
            joiner.send(call="flip", size_bytes=size_bytes, step=1, donors=addresses, seed=run)
        return joiner.receive()


def failures(result: Result) -> list[str]:
    """Check the invariants."""
    said: list[str] = []
    for what in ("kills", "flips"):
        said += [
            f"{what}: run {run} received wrong bytes"
            for run, one in enumerate(result[what])
            if not one["right"]
        ]
    said += [
        f"flips: run {run} did not report the corruption"
        for run, one in enumerate(result["flips"])
        if not any("corrupted" in note for note in one["notes"])
    ]
    return said


def table(result: Result) -> Table:
    read = result["read"]
    size_bytes = result["size_mb"] * MB
    kills, flips = result["kills"], result["flips"]
    again = max(one["refetched"] for one in kills)
    normal, meanwhile = read["normal_s"], read["meanwhile_s"]
    rows = [
        ["one of two donors killed at 50 %", f"{_right(kills)}; fetched twice: at most {100 * again:.1f} %"],
        [
            "one flipped bit, anywhere in the data",
            f"{_right(flips)}, detected and logged {sum(any('corrupted' in n for n in one['notes']) for one in flips)} times",
        ],
        [
            f"reader that stops for {result['stopped_s']:g} s",
            f"donor's step p50 {_ratio(normal, meanwhile, 0.5)}, p95 {_ratio(normal, meanwhile, 0.95)} ({len(meanwhile)} steps)",
        ],
        [
            "the donor commits before anything is sent",
            f"one copy of {1000 * read['copy_s']:.0f} ms ({read['copied_bytes'] / max(read['copy_s'], 1e-9) / 1e9:.1f} GB/s), "
            f"memory {read['extra_bytes'] / size_bytes:.2f} x the state",
        ],
    ]
    return f"Faults, state of {result['size_mb']} MB", ["what", "result"], rows


def _right(runs: list[dict[str, Any]]) -> str:
    return f"{sum(one['right'] for one in runs)} of {len(runs)} bit-identical"


def _ratio(normal: list[float], meanwhile: list[float], share: float) -> str:
    return f"{quantile(meanwhile, share) / quantile(normal, share):.3f} x"
