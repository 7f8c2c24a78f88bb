"""``bench weights``: what readers of published weights cost the learners, and how fast they read."""

from __future__ import annotations

import signal
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from statistics import median
from typing import Any

from benchmarks.harness.bench import Result, Table, option
from benchmarks.harness.children import Worker
from benchmarks.harness.report import counted
from benchmarks.harness.stage import Stage

VERSIONS = 2
"""Versions in a block of steps."""
FAULT_AFTER_S = 0.15
BLOCKS = {"none": 0, "two": 2, "eight": 8, "faults": 8}
"""The number of readers in each kind of block."""


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--size-mb", 256, "size of the published tensors")
    option(parser, "--rounds", 5, "blocks of steps for each number of readers")
    option(parser, "--transfers", 15, "downloads, and as many broadcasts")
    option(parser, "--step-ms", 500, "how long a step sleeps")
    option(parser, "--every", 4, "steps between two versions")


def _ask(workers: Sequence[Worker], **command: Any) -> list[dict[str, Any]]:
    for worker in workers:
        worker.send(**command)
    return [worker.receive() for worker in workers]


class _Run:
    def __init__(self, stage: Stage, options: Namespace) -> None:
        self.stage, self.options, self.mixed = stage, options, 0
        _, self.address = stage.lighthouse(2, 2)
        self.learners = [self.start("learner", number) for number in range(2)]
        self.readers = [self.start("reader", number) for number in range(8)]
        for worker in (*self.learners, *self.readers):
            worker.receive()

    def start(self, role: str, number: int) -> Worker:
        name = f"{role}_{number}"
        worker = self.stage.worker(name, "weights.worker", TORCHFT_LIGHTHOUSE=self.address, REPLICA_ID=name)
        worker.send(role=role, size_mb=self.options.size_mb)
        return worker

    def transfer(self) -> dict[str, float]:
        step = _ask(self.learners, do="status")[0]["step"]
        _ask(self.learners, do="train", versions=1, every=1, step_s=0.2)  # The checksums are ready by then.
        (read,) = _ask(self.readers[:1], do="follow", first=step, last=step)
        self.mixed += read["mixed"]
        _, sent = _ask([self.learners[0], self.readers[0]], do="broadcast")
        _ask(self.learners, do="train", versions=1, every=1, step_s=0.2)
        (streamed,) = _ask(self.readers[:1], do="download")
        return {
            "update_s": read["seconds"],
            "download_s": streamed["seconds"],
            "broadcast_s": sent["seconds"],
        }

    def block(self, kind: str) -> dict[str, float]:
        readers, every = self.readers[: BLOCKS[kind]], self.options.every
        before = _ask(self.learners, do="status")
        for reader in readers:
            reader.send(do="follow", first=before[0]["step"], last=before[0]["step"] + (VERSIONS - 1) * every)
        for learner in self.learners:
            learner.send(do="train", versions=VERSIONS, every=every, step_s=self.options.step_ms / 1000)
        if kind == "faults":
            time.sleep(FAULT_AFTER_S)
            readers.pop().process.kill()
            readers[-1].process.send_signal(signal.SIGSTOP)
        trained = [learner.receive() for learner in self.learners]
        if kind == "faults":
            readers[-1].process.send_signal(signal.SIGCONT)
            self.readers[-1] = self.start("reader", 7)
            self.readers[-1].receive()
        self.mixed += sum(reader.receive()["mixed"] for reader in readers)
        after = _ask(self.learners, do="status")
        sent_bytes = sum(one["sent_bytes"] for one in after) - sum(one["sent_bytes"] for one in before)
        slowest = {key: max(one[key] for one in trained) for key in ("step_s", "publish_s")}
        return slowest | {"sent_copies": sent_bytes / VERSIONS / (1e6 * self.options.size_mb)}


def measure(options: Namespace) -> Result:
    from torch.distributed import TCPStore  # Importing torch at the top would slow the start of every bench.

    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    with Stage(options, "run") as stage:
        run = _Run(stage, options)
        pair = [run.learners[0], run.readers[0]]
        for rank, worker in enumerate(pair):
            worker.send(do="connect", port=store.port, rank=rank)
        for worker in pair:
            worker.receive()
        transfers = [run.transfer() for _ in range(2 + options.transfers)][2:]  # The first two allocate.
        rounds = [{kind: run.block(kind) for kind in BLOCKS} for _ in counted(range(options.rounds), "round")]
        memory = {
            side: [one["copies"] for one in _ask(workers, do="memory")]
            for side, workers in (("learner", run.learners), ("reader", run.readers[:-1]))
        }
    figures = {"transfers": transfers, "rounds": rounds, "memory": memory, "mixed": run.mixed}
    return figures | {"size_mb": options.size_mb}


def _row(what: str, values: Sequence[float]) -> list[str]:
    return [what, f"{median(values):.3f}", f"{min(values):.3f}..{max(values):.3f}"]


def tables(result: Result) -> list[Table]:
    rounds, transfers, size_gb = result["rounds"], result["transfers"], result["size_mb"] / 1000

    def ratios(key: str, kind: str, baseline: str) -> list[float]:
        return [one[kind][key] / one[baseline][key] for one in rounds]

    main = [
        _row(
            "step with 8 readers, one frozen and one killed / without",
            ratios("step_s", "faults", "none"),
        ),
        _row("step with 8 healthy readers / without", ratios("step_s", "eight", "none")),
        _row(
            "reader's throughput / broadcast's",
            [one["broadcast_s"] / one["update_s"] for one in transfers],
        ),
        _row(
            "the same without the copy into the model",
            [one["broadcast_s"] / one["download_s"] for one in transfers],
        ),
        _row("bytes sent by the learners, 8 readers / 2", ratios("sent_copies", "eight", "two")),
        _row("the same with one frozen and one killed", ratios("sent_copies", "faults", "two")),
        _row("copies in a learner's memory", result["memory"]["learner"]),
        _row("copies in a reader's memory", result["memory"]["reader"]),
    ]
    details = [
        _row("update(), GB/s", [size_gb / one["update_s"] for one in transfers]),
        _row("broadcast, GB/s", [size_gb / one["broadcast_s"] for one in transfers]),
        _row("step without readers, s", [one["none"]["step_s"] for one in rounds]),
        _row("longest publish() without readers, s", [one["none"]["publish_s"] for one in rounds]),
        _row(
            "longest publish() with 8 readers and faults, s", [one["faults"]["publish_s"] for one in rounds]
        ),
        _row("copies sent per version, 8 readers", [one["eight"]["sent_copies"] for one in rounds]),
    ]
    return [
        (f"{result['size_mb']} MB, 2 learners", ["", "median", "range"], main),
        ("Details", ["", "median", "range"], details),
    ]


def failures(result: Result) -> list[str]:
    """Every version must be intact."""
    return [f"readers held a mixture of versions {result['mixed']} times"] if result["mixed"] else []


NOTES = [
    "Each process has one torch thread, and all share this machine's cores and loopback. A step sleeps, as one that waits "
    "for a GPU does. The learners publish in every block, also without readers. Step times are means over a block, and "
    "ratios compare the blocks of one round.",
    "The faults hit two readers 0.15 s after a version is published. The frozen reader resumes after the block.",
    "Throughput: one reader's whole update(), with discovery, checksums and the copy into its model, against one gloo "
    "broadcast of a single flat tensor between two of the same processes. Without the copy: the time until "
    "stream() yields its first tensor.",
    "Memory: the rise of a process's peak resident memory over the whole run, in units of the published size. The model "
    "itself is not counted.",
]
