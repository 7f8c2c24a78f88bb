"""``LIGHTHOUSE GROUPS [EVICT_MB]``: forks leaders that step as fast as they can, kills one, and prints the figures.

With ``EVICT_MB``, each leader copies that much memory before each step, and that time is not counted.
"""

from __future__ import annotations

import asyncio
import gc
import json
import multiprocessing
import os
import signal
import sys
import time
from itertools import pairwise
from statistics import mean, median
from typing import Any

import numpy as np

from lighthouse.common.events import EventLog
from lighthouse.common.messages import Progress
from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.settings import Settings
from torchft_plus.pb import peer_pb2 as pb

WARM_STEPS = 10


class Rank:
    """A stub rank that receives the control thread's commands, and has every step's data at once."""

    def __init__(self, lighthouse: str, name: str, groups: int, results: Any, evict_mb: int = 0) -> None:
        self._name, self._results = name, results
        self._steps = max(30, (200 if evict_mb else 2_000) // groups)
        self._memory, self._evicting_s = np.ones((2, evict_mb << 19), np.uint8), 0.0
        self._step, self._quorum, self._times = 0, pb.ConfigureCommand(), []
        settings = Settings.resolve(
            min_replica_size=1, replica_id=name, lighthouse_address=lighthouse, timeout_ms=600_000
        )
        events = EventLog.from_environment(name, name)
        self._control_thread = LeaderControlThread(
            settings, self, events, None, lambda: Progress(self._step, "reduce", self._step)
        )
        self._control_thread.start()
        self._control_thread.report(pb.RankFrame(ready=pb.RankReady()))
        time.sleep(900)

    def deliver(self, command: pb.Command) -> None:
        if command.HasField("configure"):
            self._quorum = command.configure
            self._control_thread.report(
                pb.RankFrame(configured=pb.RankConfigured(quorum_id=command.configure.quorum_id))
            )
        elif not command.HasField("commit") or not self._committed(command.commit):
            return
        asyncio.get_running_loop().call_soon(self._post)

    def _committed(self, commit: pb.CommitCommand) -> bool:
        """False when a measurement is over."""
        assert commit.scalars["tokens"] == 8 * commit.contributors == 8 * len(commit.positions)
        self._step = commit.head.step
        self._times.append((time.thread_time() - self._evicting_s, time.monotonic()))
        if self._step < WARM_STEPS + self._steps:
            return True
        cpu_s, wall_s = (
            median(b - a for a, b in pairwise(clock)) for clock in zip(*self._times[WARM_STEPS:], strict=True)
        )
        self._results.put((self._quorum.replica_rank, os.getpid(), cpu_s, wall_s, time.monotonic()))
        return False

    def _post(self) -> None:
        if self._memory.size:
            started_s = time.thread_time()
            self._memory[0] = self._memory[1]
            self._evicting_s += time.thread_time() - started_s
        attempt = pb.Attempt(quorum_id=self._quorum.quorum_id, step=self._step + 1)
        evidence = pb.RankEvidence(
            digests=[pb.SliceDigest(step=self._step, slices=1, filled=1, digest=7)], options=1
        )
        posted = pb.RankPosted(
            attempt=attempt,
            finite=True,
            weight=1,
            own_us=1_000,
            scalars={"loss": 0.1, "tokens": 8},
            positions={self._name: self._step},
            evidence=evidence,
        )
        self._control_thread._report(pb.RankFrame(posted=posted))
        self._control_thread._report(pb.RankFrame(done=pb.RankDone(attempt=attempt)))


def main(lighthouse: str, groups: int, evict_mb: int = 0) -> None:
    context = multiprocessing.get_context("fork")
    results = context.Queue()
    gc.freeze()
    for number in range(groups):
        context.Process(
            target=Rank, args=(lighthouse, f"replica_{number}", groups, results, evict_mb), daemon=True
        ).start()
    _, pids, cpu_s, wall_s, _ = zip(*sorted(results.get(timeout=400) for _ in range(groups)), strict=True)
    time.sleep(0.5)  # The victim must have released the queue's lock.
    killed_s = time.monotonic()
    os.kill(pids[1], signal.SIGKILL)
    back_s = max(results.get(timeout=400)[-1] for _ in range(groups - 1))
    print(
        json.dumps([1e3 * seconds for seconds in (mean(cpu_s), max(cpu_s), mean(wall_s), back_s - killed_s)])
    )


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
