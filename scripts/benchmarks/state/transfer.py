"""``bench state``, part *transfer*: a state from one process to another, straight into warm tensors.

Compares our and torchft's transports with a raw TCP copy and memcpy, which are the limits. One pair of processes per
system; the modes take turns in shuffled order, so that machine noise affects all equally.
"""

from __future__ import annotations

from argparse import Namespace
from contextlib import ExitStack
from itertools import count
from typing import Any

from benchmarks.harness.bench import Result, Table
from benchmarks.harness.figures import alternate, summarize
from benchmarks.harness.machine import OtherLoad
from benchmarks.harness.stage import Stage

MB = 1 << 20
MODES = {"torchft_plus": ("ours", "ours_gloo", "ours_http", "raw", "memcpy"), "torchft": ("pg", "http")}
TITLES = {
    "ours": "torchft_plus",
    "ours_gloo": "torchft_plus over the communicator",
    "ours_http": "torchft_plus HTTPTransport",
    "pg": "torchft PGTransport, in place",
    "http": "torchft HTTPTransport (default)",
    "raw": "raw TCP copy (no checksum)",
    "memcpy": "memcpy",
}


class Pair:
    """Donor and receiver of one system."""

    def __init__(self, stage: Stage, size_bytes: int) -> None:
        self.system = stage.system
        self.donor, self.receiver = (stage.worker(role, "state.worker") for role in ("donor", "receiver"))
        setup = {"system": stage.system, "size_bytes": size_bytes}
        self.donor.send(role="donor", **setup)
        self.receiver.send(role="receiver", **self.donor.receive(), **setup)
        self.donor.receive()
        self.receiver.receive()
        self._steps = count(1)

    def transfer(self, mode: str) -> dict[str, float]:
        """One transfer. Returns seconds, and the donor's and receiver's extra memory.

        Raises:
            RuntimeError: the received state differs from the donor's.
        """
        step = next(self._steps)
        self.donor.send(mode=mode, step=step)
        offer = self.donor.receive()["offer"]
        self.receiver.send(mode=mode, step=step, offer=offer)
        got = self.receiver.receive()
        self.donor.send(ended=True)
        gave = self.donor.receive()
        if not got["right"]:
            raise RuntimeError(f"{TITLES[mode]} delivered a state that differs from the donor's")
        cpu_s = got["cpu_s"] + gave["cpu_s"]
        return {
            "seconds": got["seconds"],
            "cpu_s": cpu_s,
            "receiver": got["extra_bytes"],
            "donor": gave["extra_bytes"],
        }


def measure(options: Namespace) -> list[Result]:
    """Returns an entry for each size and mode."""
    entries: list[Result] = []
    for size_mb in options.sizes_mb:
        with ExitStack() as stack:
            stages = [stack.enter_context(Stage(options, f"{size_mb}-mb", one)) for one in options.systems]
            pairs = [Pair(stage, size_mb * MB) for stage in stages]
            load = OtherLoad([worker.process.pid for pair in pairs for worker in (pair.donor, pair.receiver)])
            turns = [(pair, mode) for pair in pairs for mode in MODES[pair.system]]
            series = alternate(turns, lambda turn: Pair.transfer(*turn), options.repeats, options.seed)
            entries += [_entry(size_mb, mode, runs, load.cores()) for (_, mode), runs in series.items()]
    return entries


def _entry(size_mb: int, mode: str, runs: list[dict[str, float]], others: float) -> dict[str, Any]:
    size_bytes = size_mb * MB
    speed = summarize([size_bytes / run["seconds"] / 1e9 for run in runs])
    return {
        "size_mb": size_mb,
        "mode": mode,
        "gb_s": speed.median,
        "gb_s_p10": speed.p10,
        "gb_s_p90": speed.p90,
        "gb_s_low": speed.median_low,
        "gb_s_high": speed.median_high,
        "runs": speed.count,
        "cpu_s_gb": summarize([run["cpu_s"] / size_bytes * 1e9 for run in runs]).median,
        "donor_extra": max(run["donor"] for run in runs) / size_bytes,
        "receiver_extra": max(run["receiver"] for run in runs) / size_bytes,
        "other_load_cores": others,
    }


def table(entries: list[dict[str, Any]]) -> Table:
    header = ["size MB", "transport", "GB/s", "p10..p90", "of torchft's default", "CPU s/GB"]
    header += ["memory: donor", "receiver"]
    rows: list[list[str]] = []
    base = {entry["size_mb"]: entry["gb_s"] for entry in entries if entry["mode"] == "http"}
    for entry in entries:
        size_mb = entry["size_mb"]
        rows.append(
            [
                str(size_mb),
                TITLES[entry["mode"]],
                f"{entry['gb_s']:.2f}",
                f"{entry['gb_s_p10']:.2f}..{entry['gb_s_p90']:.2f}",
                f"{entry['gb_s'] / base[size_mb]:.2f} x" if size_mb in base else "-",
                f"{entry['cpu_s_gb']:.3f}",
                f"{entry['donor_extra']:.3f} x",
                f"{entry['receiver_extra']:.3f} x",
            ]
        )
    load = max((entry["other_load_cores"] for entry in entries), default=0.0)
    return f"Transfer into preallocated tensors (other processes used up to {load:.2f} cores)", header, rows
