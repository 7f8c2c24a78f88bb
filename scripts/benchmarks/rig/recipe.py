"""The TorchTitan recipe of ``bench rig``: a deep, narrow Llama that times the gaps between its micro-batches."""

from __future__ import annotations

import json
import os
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from tiny_llama import tiny_llama
from torchtitan.trainer import Trainer
from torchtitan.training_engine import TrainingEngine

from benchmarks.rig.titan_steps import LAYERS, MICRO_BATCHES, STEPS, TOKENS


def timed_llama() -> Trainer.Config:
    """After the last step, each rank writes its thread's CPU time between two steps, in ms, to the folder ``TIMES``."""
    compute = TrainingEngine._non_pp_forward_backward_microbatch
    spans: list[tuple[float, float]] = []

    def timed(engine: TrainingEngine, **named: Any) -> Any:
        began_s = time.thread_time()
        loss = compute(engine, **named)
        spans.append((began_s, time.thread_time()))
        if len(spans) == MICRO_BATCHES * STEPS:
            gaps_ms = [1000 * (after[0] - before[1]) for before, after in pairwise(spans)]
            between_steps = gaps_ms[MICRO_BATCHES - 1 :: MICRO_BATCHES]
            Path(os.environ["TIMES"], f"{os.getpid()}.json").write_text(json.dumps(between_steps))
        return loss

    torch._assert_async = lambda *_: None  # The fake waits for the stream here, which a GPU does not.
    TrainingEngine._non_pp_forward_backward_microbatch = timed
    config = tiny_llama(TOKENS, layers=LAYERS)
    config.metrics.log_freq = 100
    return config
