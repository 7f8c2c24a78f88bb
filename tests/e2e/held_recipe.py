"""``tiny_recipe`` with checkpoints, for a test that decides where each launch ends.

Step ``HOLD_AT`` creates the file "held", and waits until that is removed. ``DROPPED`` lists the steps whose batches the
loader leaves out, which makes the stock job skip them without any code of ours.
"""

import json
import os
import time
from pathlib import Path

import tiny_recipe
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import GrainDataLoader
from torchtitan.training_engine import TrainingEngine

STEPS = 24
_HOLD_AT = int(os.environ.get("HOLD_AT", "0"))
_HELD = Path("held")


def _forward_backward(engine, stock=TrainingEngine.forward_backward, **named):
    step = engine.num_completed_steps + 1
    if step == _HOLD_AT and os.environ["REPLICA_ID"] == "replica_0":
        _HELD.touch()
        while _HELD.exists():
            time.sleep(0.02)
    # A kill or a stop must arrive before the run has gone much further.
    time.sleep(0.2 if _HOLD_AT else 0)
    return stock(engine, **named)


def _dropping(loader, stock=GrainDataLoader.__iter__):
    dropped = json.loads(os.environ["DROPPED"])
    return (batch for step, batch in enumerate(stock(loader), 1) if step not in dropped)


def recipe():
    TrainingEngine.forward_backward = _forward_backward
    if "DROPPED" in os.environ:
        GrainDataLoader.__iter__ = _dropping
    config = tiny_recipe.recipe()
    config.training.num_tokens_per_train_step = 32
    config.training.steps = STEPS
    config.parallelism.data_parallel_shard_degree = 1
    config.checkpointer = CheckpointManager.Config(interval=4, keep_latest_k=0, last_save_model_only=False)
    return config
