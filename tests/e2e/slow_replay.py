"""Runs the script TRAINER_INNER with fetches that last some steps on rank 0, so that a returning group has to replay.

TRAINER_REPLAY: "wrong" spoils a weight in each replayed step of the group's last rank, and "hangs" never ends that step.
With "undigestable", that rank also has no memory for the digests of a check.
TRAINER_MUST_REPLAY=1: the first fetch is known to allow a replay, so a pause in the steps does not end it.
"""

from __future__ import annotations

import os
import runpy
import sys
import time
from pathlib import Path

import torch

from torchft_plus.core.manager.control.system import System
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.sentinel.whole_digest import WholeDigest
from torchft_plus.core.state.joiner.catch_up import CatchUp

STEPS = 5
fetch_state, record, replay_update = System.fetch_state, CatchUp.record, CatchUp._replay_update
last_record_s, recorded = 0.0, 0
patience_s = 15.0 if os.environ.get("TRAINER_MUST_REPLAY") else 1.5


def count_record(*arguments, **named):
    global last_record_s, recorded
    last_record_s, recorded = time.monotonic(), recorded + 1
    record(*arguments, **named)


def fetch_slowly(*arguments, **named):
    """Return when enough steps are recorded, or when no step comes because the others wait."""
    global last_record_s, recorded, patience_s
    report = fetch_state(*arguments, **named)
    last_record_s, recorded = time.monotonic(), 0
    while os.environ["RANK"] == "0" and recorded < STEPS and time.monotonic() < last_record_s + patience_s:
        time.sleep(0.01)
    patience_s = 1.5
    return report


def run_out_of_memory(*arguments):
    raise torch.OutOfMemoryError("no room for the digests")


def replay_badly(self, update):
    replay_update(self, update)
    if int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1:
        if os.environ["TRAINER_REPLAY"] == "hangs":
            time.sleep(1_000)
        if os.environ["TRAINER_REPLAY"] == "undigestable":
            WholeDigest._read_devices = run_out_of_memory
        with torch.no_grad():
            local_part(update.parts[0].optimizer.param_groups[0]["params"][0]).add_(0.01)


if __name__ == "__main__":
    System.fetch_state, CatchUp.record = staticmethod(fetch_slowly), count_record
    if os.environ.get("TRAINER_REPLAY"):
        CatchUp._replay_update = replay_badly
    sys.path.insert(0, str(Path(os.environ["TRAINER_INNER"]).parent))
    runpy.run_path(os.environ["TRAINER_INNER"], run_name="__main__")
