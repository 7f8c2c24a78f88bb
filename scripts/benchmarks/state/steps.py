"""``bench state``, part *steps*: the survivors' step time while a third group fetches a state.

It runs unthrottled (on few cores, the copy itself takes CPU from training), and throttled so that the download lasts a
given number of steps and uses almost no CPU, which leaves only the system's own waiting.

It also runs with the model computing on the shared cores, where a third group slows the others even without a fetch,
and with an emulated device per group: see ``WORKLOADS``.
"""

from __future__ import annotations

import time
from argparse import Namespace
from dataclasses import asdict, dataclass
from functools import partial
from itertools import pairwise, product
from statistics import median
from typing import Any

from benchmarks.harness.bench import Result, Table
from benchmarks.harness.children import Worker
from benchmarks.harness.figures import quantile
from benchmarks.harness.stage import Stage
from benchmarks.systems.journal import Journal
from benchmarks.systems.workload import Workload

MB = 1 << 20
WORKLOADS = {"cpu": Workload(), "device": Workload(batch=1, device_time_s=0.1, digest_every=10)}
"""Keyed by where the model computes. *device* is emulated by a fixed sleep, which holds neither a CPU nor the GIL. A
one-row batch is also computed, so that gradients are as large and as real as with *cpu*. Reduction, vote, optimizer and
state are unchanged and use the shared CPUs; the sleep is long, to make them a small part of a step.
"""
TRANSFER_STEPS = 20
BESIDE_DEVICE_S = 0.01
"""Approximate step time excluding the workload's sleep, while the third group fetches."""
THROTTLED_MB = 64
FREE_MB = 1024
NORMAL_STEPS = 30
SURVIVORS = ("replica_0", "replica_1")
JOINER = "replica_2"


@dataclass(frozen=True, slots=True)
class Variant:
    """One run."""

    system: str
    throttled: bool
    compute: str
    """One of ``WORKLOADS``."""

    @property
    def name(self) -> str:
        """Its folder name."""
        return f"steps-{self.compute}-{'throttled' if self.throttled else 'free'}"

    @property
    def size_bytes(self) -> int:
        """The state size."""
        return (THROTTLED_MB if self.throttled else FREE_MB) * MB

    @property
    def link_bytes_per_s(self) -> int:
        """Per connection; 0 is unlimited. torchft has one donor, while we use all survivors."""
        if not self.throttled:
            return 0
        donors = len(SURVIVORS) if self.system == "torchft_plus" else 1
        step_s = WORKLOADS[self.compute].device_time_s + BESIDE_DEVICE_S
        return int(self.size_bytes / (TRANSFER_STEPS * step_s) / donors)


def measure(options: Namespace) -> list[dict[str, Any]]:
    """Both systems, throttled and not, with either compute. Returns one entry each."""
    cases = product(WORKLOADS, (True, False), options.systems)
    variants = [Variant(system, throttled, compute) for compute, throttled, system in cases]
    runs: dict[Variant, list[dict[str, Any]]] = {variant: [] for variant in variants}
    for run in range(options.joins):  # interleaved, so that machine noise affects all variants
        for variant in variants:
            if not variant.throttled and run >= -(-options.joins // 2):
                continue  # the effect measured there lasts seconds
            with Stage(options, f"{variant.name}-{run}", variant.system) as stage:
                runs[variant].append(_join(stage, variant))
    return [_entry(variant, runs[variant]) for variant in variants]


def _join(stage: Stage, variant: Variant) -> Result:
    """Returns the survivors' times between commits: as two groups, until a third is in sync, and as three."""
    journal, entered, workers = Journal(), dict[str, float](), list[Worker]()

    def on_line(replica_id: str, line: dict[str, Any]) -> None:
        if "entered" in line:
            entered[replica_id] = line["entered"]
        elif "ready" not in line:
            journal.add(replica_id, line)

    setup = {
        "system": variant.system,
        "lighthouse": stage.lighthouse(2, 2)[1],
        "size_bytes": variant.size_bytes,
    }
    setup |= {"link_bytes_per_s": variant.link_bytes_per_s, "workload": asdict(WORKLOADS[variant.compute])}
    env = {"TORCHFT_PLUS_EVENTS": str(stage.events.parent)}
    for name in (*SURVIVORS, JOINER):
        workers.append(stage.worker(name, "state.steps_worker", partial(on_line, name), **env))
        workers[-1].send(replica_id=name, late=name == JOINER, **setup)
    *survivors, joiner = workers
    for worker in survivors:
        worker.send(join=True)
    journal.wait(survivors, 0.0, 10)
    journal.wait(survivors, begin := time.monotonic(), NORMAL_STEPS)
    joined = time.monotonic()
    joiner.send(join=True)
    journal.wait(workers, joined, 3, len(workers))
    in_sync = journal.commits(JOINER, joined, len(workers))[0].time
    journal.wait(workers, settled := time.monotonic(), NORMAL_STEPS)
    return {
        "normal_s": _gaps_s(journal, begin, joined),
        "during_s": _gaps_s(journal, entered[JOINER], in_sync, partly=True),
        "three_s": _gaps_s(journal, settled, time.monotonic()),
        "join_s": in_sync - entered[JOINER],
        "steps_that_differ": journal.disagreements()[0],
    }


def _gaps_s(journal: Journal, start: float, end: float, *, partly: bool = False) -> list[float]:
    """Each survivor's step durations between two times."""
    steps = [(a.time, b.time) for name in SURVIVORS for a, b in pairwise(journal.commits(name, 0.0))]
    return [b - a for a, b in steps if (start < b and a < end if partly else start <= a and b <= end)]


def _entry(variant: Variant, runs: list[dict[str, Any]]) -> dict[str, Any]:
    normal = [gap for run in runs for gap in run["normal_s"]]
    during = [gap for run in runs for gap in run["during_s"]]
    three = [gap for run in runs for gap in run["three_s"]]
    return {
        "system": variant.system,
        "compute": variant.compute,
        "throttled": variant.throttled,
        "size_mb": variant.size_bytes // MB,
        "joins": len(runs),
        "steps": len(during) // len(SURVIVORS) // len(runs),
        "join_s": sum(run["join_s"] for run in runs) / len(runs),
        "normal_ms": [1000 * quantile(normal, share) for share in (0.5, 0.95)],
        "during_ms": [1000 * quantile(during, share) for share in (0.5, 0.95, 1.0)],
        "three_ms": [1000 * quantile(three, share) for share in (0.5, 0.95)],
        "worst_ms": [1000 * max(run["during_s"]) for run in runs],
        "steps_that_differ": sum(run["steps_that_differ"] for run in runs),
    }


def table(entries: list[dict[str, Any]]) -> Table:
    header = ["compute", "link", "system", "state MB", "joins x steps"]
    header += ["before: p50 / p95, ms", "during", "after"]
    header += [
        "relative to before",
        "relative to after",
        "worst step of a join ms, median",
        "steps that differ",
    ]
    rows = [
        [
            entry["compute"],
            "throttled" if entry["throttled"] else "free",
            entry["system"],
            str(entry["size_mb"]),
            f"{entry['joins']} x {entry['steps']}",
            "{:.1f} / {:.1f}".format(*entry["normal_ms"]),
            "{:.1f} / {:.1f}".format(*entry["during_ms"]),
            "{:.1f} / {:.1f}".format(*entry["three_ms"]),
            _ratios(entry, "normal_ms"),
            _ratios(entry, "three_ms"),
            f"{median(entry['worst_ms']):.0f}",
            str(entry["steps_that_differ"]),
        ]
        for entry in entries
    ]
    title = "Survivors' steps while a third group joins"
    return title, header, rows


def _ratios(entry: dict[str, Any], base: str) -> str:
    ratios = [during / normal for during, normal in zip(entry["during_ms"][:2], entry[base], strict=True)]
    return ", ".join(f"{ratio:.2f} x" for ratio in ratios)
