"""Starts the groups of torchft and of torchrun as forks, as our launcher does, so that no restart pays for imports."""

from __future__ import annotations

import importlib
import multiprocessing
import multiprocessing.connection
import runpy
import signal
import sys
from multiprocessing.process import BaseProcess
from pathlib import Path

from benchmarks.kills import worker
from benchmarks.systems.managers import import_system

FORKED_TORCHRUN = str(Path(__file__).resolve().parents[3] / "tests/support/forked_torchrun.py")


def supervise(setup: worker.Setup) -> None:
    """Restart each group as soon as it exits. SIGTERM ends them all."""

    def train(index: int) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        worker.Group(setup, index).run()

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    forks = multiprocessing.get_context("fork")
    groups: dict[int, BaseProcess] = {}
    while True:
        for index in range(setup.groups):
            if index not in groups or not groups[index].is_alive():
                groups[index] = forks.Process(target=train, args=(index,), daemon=True)
                groups[index].start()
        multiprocessing.connection.wait([group.sentinel for group in groups.values()])


def main() -> None:
    setup = worker.Setup.read()
    importlib.import_module("torch._dynamo")  # The first optimizer would import it.
    if setup.system == "torchft":
        import_system("torchft")
        supervise(setup)
    else:
        sys.argv[1:] = [
            "--standalone",
            "--max-restarts=1000",
            f"--nproc-per-node={setup.groups}",
            worker.__file__,
        ]
        runpy.run_path(FORKED_TORCHRUN, run_name="__main__")


if __name__ == "__main__":
    main()
