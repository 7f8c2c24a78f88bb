"""A loop with the problems of long runs. TRAINER_* as in ``trainer.py``, and:

NAN="5-7" (its loss is NaN in these steps), NAN_EVERY, SAVE_AT or SAVE_EVERY and SAVE_MS, VALIDATE_EVERY, HANG_AT,
SAVE_UNTIL (a file: a save lasts until it exists),
READ_MS (of one batch), STATE_EVERY, FILES (its limit of descriptors), STOP (a file that holds the last step),
COPIES (a folder in which each process keeps a copy of its events, whatever happens to the run's disk). Each
batch is its own number; the event ``trained`` lists the committed ones.
"""

from __future__ import annotations

import logging
import os
import resource
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import torch
from torchdata.stateful_dataloader import StatefulDataLoader
from trainer import build_model, setting

from lighthouse.common.events import EventLog
from lighthouse.common.log_file import LIMIT_VARIABLE
from torchft_plus import CommittedStream, DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo


class Numbers(torch.utils.data.IterableDataset):
    def __init__(self, manager: Manager) -> None:
        self._events, self._next = manager.events, 0

    def __iter__(self) -> Iterator[int]:
        while True:
            time.sleep(setting("READ_MS", 0) / 1000)
            self._events.emit("read", number=self._next)
            self._next += 1
            yield self._next - 1

    def state_dict(self) -> dict[str, int]:
        return {"next": self._next}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._next = state["next"]


def is_due(name: str, step: int) -> bool:
    every = setting(f"{name}_EVERY", 0)
    return step == setting(f"{name}_AT", -1) or (every > 0 and step % every == 0)


def last_step() -> int:
    stop = Path(os.environ.get("TRAINER_STOP", "none"))
    return int(stop.read_text()) if stop.exists() else setting("STEPS", 10**9)


def copy_events(folder: Path) -> None:
    name, emit = os.environ["REPLICA_ID"], EventLog.emit
    copy = EventLog(folder / f"{name}.{os.getpid()}.jsonl", name, {LIMIT_VARIABLE: str(1 << 40)})

    def emit_twice(log: EventLog, kind: str, **fields: object) -> None:
        emit(log, kind, **fields)
        emit(copy, kind, **fields)

    EventLog.emit = emit_twice


def main() -> None:
    if copies := os.environ.get("TRAINER_COPIES"):
        copy_events(Path(copies))
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    torch.set_num_threads(1)
    if files := setting("FILES", 0):
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    if int(os.environ["WORLD_SIZE"]) > 1:
        torch.distributed.init_process_group("gloo")
    busy_timeout = timedelta(milliseconds=setting("BUSY_TIMEOUT_MS", 600_000))
    manager = Manager(
        ProcessGroupGloo(), min_replica_size=setting("MIN_SIZE", 1), digest_every=1, busy_timeout=busy_timeout
    )
    model = build_model(16)
    manager.state.register_module("model", model)
    wrapped = DistributedDataParallel(manager, model)
    optimizer = Optimizer(manager, torch.optim.AdamW(model.parameters(), lr=1e-3))
    loader = StatefulDataLoader(Numbers(manager), batch_size=None)
    first, last = map(int, os.environ.get("TRAINER_NAN", "0-0").split("-"))
    index = int(manager.replica_id().rpartition("_")[2])
    for number in CommittedStream(manager, loader, groups=8, reader_state_every=setting("STATE_EVERY", 20)):
        step = manager.start_step().step
        if step > last_step():
            break
        optimizer.zero_grad()
        time.sleep(10**6 if step == setting("HANG_AT", -1) else setting("STEP_MS", 20) / 1000)
        batch = torch.randn(8, 16, generator=torch.Generator().manual_seed(8 * number + index))
        loss = (wrapped(batch) - batch.sum(1, keepdim=True)).square().mean()
        (loss * (torch.nan if first <= step <= last or is_due("NAN", step + index) else 1)).backward()
        optimizer.step()
        print(f"step {step}")
        if manager.last_outcome.contributed:
            manager.events.emit("trained", number=number, step=step)
        if manager.participating_rank() == 0 and is_due("SAVE", step):
            with manager.busy("saving"):
                time.sleep(setting("SAVE_MS", 0) / 1000)
                if saved := os.environ.get("TRAINER_SAVE_UNTIL"):
                    while not Path(saved).exists():
                        time.sleep(0.02)
        if manager.is_participating() and is_due("VALIDATE", step):
            with manager.busy("validating"):
                time.sleep(setting("SAVE_MS", 0) / 1000)
    manager.shutdown()


if __name__ == "__main__":
    main()
