"""What a generated script is given: its data, its pace, its faults, and a recorder for its state."""

from __future__ import annotations

import json
import os
import signal
import threading
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from fuzz.data import batch, held_out, part_of, rows_of, seed_of
from fuzz.features import Loop
from fuzz.picture import picture

MOST_STEPS = 2_000
PACE_S = 0.015
"""Minimum step time, as if reading data: a returning group must find the others still training."""
LONGEST_DELAY_S = 1.0
"""The longest delay of a slowed fetch, for recoveries in which the others wait and no step passes."""


class Seat:
    """The context of one process.

    Environment: FUZZ_FOLDER (of the loop), FUZZ_GROUP, FUZZ_LIFE (0 for the first one), FUZZ_STEPS (of a run with
    torch's DDP). With several ranks also RANK, MASTER_ADDR and MASTER_PORT.
    """

    def __init__(self) -> None:
        self._folder = Path(os.environ["FUZZ_FOLDER"])
        self.group = int(os.environ["FUZZ_GROUP"])
        self._life = int(os.environ["FUZZ_LIFE"])
        self.loop = Loop.from_json((self._folder / "loop.json").read_text())
        self.rank = int(os.environ["RANK"]) if self.loop.ranks > 1 else 0
        self._stop = self._folder / "stop"
        records = self._folder / f"records_{self.loop.members().index((self.group, self.rank))}.jsonl"
        self._file = records.open("a", buffering=1)
        self._file.truncate(records.read_bytes().rfind(b"\n") + 1)  # A kill may have cut the last line.
        self._used: int | None = None
        self._struck: set[int] = set()
        self._next = time.monotonic()
        self._iterations = 0
        torch.set_num_threads(1)
        if self.loop.ranks > 1:
            self._store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
        if self.loop.slow_fetch and self.rank == self.loop.seed % self.loop.ranks:
            self._slow_down_fetches()

    # --- the course of the run ---------------------------------------------------------------------------------------

    def go_on(self, step: int) -> bool:
        """Whether to continue after ``step`` committed steps; keeps the pace."""
        now = time.monotonic()
        if self._next > now:
            time.sleep(self._next - now)
        self._next = time.monotonic() + PACE_S
        self._iterations += 1
        last = self._stop.read_text() if self._stop.exists() else str(MOST_STEPS)
        if self.loop.ranks > 1:  # The first rank to arrive decides for the group.
            last = self._store.compare_set(f"fuzz/last/{self._iterations}", "", last)
        return step < int(last)

    def steps(self) -> range:
        """The steps of a run without faults (torch's DDP)."""
        return range(int(os.environ["FUZZ_STEPS"]))

    def init_process_group(self) -> None:
        """torch's own group of all processes of the run."""
        store = dist.FileStore(str(self._folder / "ddp_store"), self.loop.groups)
        dist.init_process_group(
            "gloo", store=store, rank=self.group, world_size=self.loop.groups, timeout=timedelta(seconds=30)
        )

    def leave_process_group(self) -> None:
        """End the process here: torch's DDP can hang in its destructor, while a thread of gloo waits for the GIL."""
        dist.barrier()
        os._exit(0)

    # --- data --------------------------------------------------------------------------------------------------------

    def batch(self, step: int, micro: int) -> tuple[torch.Tensor, torch.Tensor]:
        """This group's share of the step."""
        self._used = step
        return batch(self.group, step, part_of(self.loop, self.rank, micro))

    def rows(self, step: int, micro: int) -> int:
        """How many rows of that batch count."""
        return rows_of(self.group, step, part_of(self.loop, self.rank, micro))

    def held_out(self) -> tuple[torch.Tensor, torch.Tensor]:
        """The evaluation data."""
        return held_out()

    def seed(self, step: int, micro: int) -> None:
        """Dropout of this step."""
        torch.manual_seed(seed_of(self.group, step, part_of(self.loop, self.rank, micro)))

    # --- faults ------------------------------------------------------------------------------------------------------

    def point(self, name: str, step: int) -> None:
        """A place where a fault may be planned."""
        if self._life > 0:
            return
        for index, fault in enumerate(self.loop.faults):
            if fault.kind == "stop" or (fault.group, fault.rank, fault.point) != (
                self.group,
                self.rank,
                name,
            ):
                continue
            armed = index == 0 or (self._folder / f"armed_{index}").exists()
            if step >= fault.step and index not in self._struck and armed:
                self._struck.add(index)
                if fault.kind == "raise":
                    raise RuntimeError("planned: an exception in the script")
                if fault.delay_ms:
                    threading.Timer(fault.delay_ms / 1000, _kill_self).start()
                else:
                    _kill_self()

    def during_backward(self, tensor: torch.Tensor, step: int) -> None:
        """The place within the backward."""
        if tensor.requires_grad:
            tensor.register_hook(lambda gradient: self.point("backward", step))

    def _slow_down_fetches(self) -> None:
        """Delay the tensors of every recovery. The manifest and the plain values arrive at once."""
        from torchft_plus.core.state.joiner.fetch_worker import FetchWorker

        run = FetchWorker.run

        def delayed(worker: FetchWorker) -> None:
            if self._life > 0 or self._iterations > 2:
                until, deadline = self._iterations + self.loop.slow_fetch, time.monotonic() + LONGEST_DELAY_S
                while self._iterations < until and time.monotonic() < deadline:
                    time.sleep(PACE_S)
            run(worker)

        FetchWorker.run = delayed

    # --- what is held ------------------------------------------------------------------------------------------------

    def record(
        self, head: Any, *, nets: Any, optimizers: list[Any], average: Any = None, scaler: Any = None
    ) -> None:
        """Record this process's state after an iteration.

        Args:
            head: the Manager (nothing is written while it is behind), or the number of steps.
            nets, optimizers, average, scaler: of the loop.
        """
        quorum_id, step = 0, head
        if not isinstance(head, int):
            at = head.last_commit()
            step, quorum_id = at.step, at.quorum_id
            if not head.is_participating():
                self._write({"step": step, "quorum_id": quorum_id, "used": None, "parts": None})
                return
        parts = picture(nets, optimizers, average, scaler)
        self._write({"step": step, "quorum_id": quorum_id, "used": self._used, "parts": parts})

    def _write(self, record: dict[str, Any]) -> None:
        record |= {"life": self._life, "time": time.time()}
        self._file.write(json.dumps(record) + "\n")


def _kill_self() -> None:
    os.kill(os.getpid(), signal.SIGKILL)
