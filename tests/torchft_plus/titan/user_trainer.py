"""Runs ``titan_process`` with a trainer that has state of its own, which it writes beside ``TITAN_RESULT`` at the end.

``TITAN_SHARDED=1`` adds the average of a sharded weight to the checkpoint. The group ``replica_0`` leaves a restarted one
the time to return.
"""

import importlib
import json
import os
import runpy
import time
from collections import deque
from pathlib import Path

import torch

from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.titan import cpu, versions

VERSION = versions.check_installed()
RESULT = Path(os.environ["TITAN_RESULT"])
BUILT, BACK = RESULT.with_name("built"), RESULT.with_name("back")


class Average:
    """Relies on torch's checkpoints to load it in place."""

    def __init__(self, weight):
        self.value = torch.zeros_like(weight.detach())

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state_dict):
        pass


def with_state(stock):
    class Counting(stock):
        updates = 0
        weight_sum = 0.0
        average = None

        def state_dict(self):
            own = {
                "updates": self.updates,
                "sum": self.weight_sum,
                "recent": self.recent,
                "time": time.time(),
            }
            return super().state_dict() | own

        def load_state_dict(self, state_dict):
            super().load_state_dict(state_dict)
            self.updates, self.weight_sum, self.recent = (
                state_dict[key] for key in ("updates", "sum", "recent")
            )

        def counted(self, update):
            weight = next(self.model_parts[0].parameters())
            self.updates += 1
            result = update()
            self.recent.append(self.updates)
            self.weight_sum += float(local_part(weight.detach()).sum())
            if self.average:
                self.average.value.lerp_(weight.detach(), 0.1)
            leave_time(self.ft_session.manager, self.updates)
            return result

        def ready(self):
            self.recent = deque(maxlen=3)
            if "TITAN_SHARDED" in os.environ:
                self.average = self.checkpointer.states["average"] = Average(
                    next(self.model_parts[0].parameters())
                )
            if RESULT.stem == "again":
                BUILT.touch()

        def close(self):
            average = self.average and float(local_part(self.average.value).sum())
            state = {
                "updates": self.updates,
                "recent": list(self.recent),
                "sum": self.weight_sum,
                "average": average,
            }
            RESULT.with_suffix(".state").write_text(json.dumps(state))
            super().close()

    class Engine(Counting):
        def initialize(self, **named):
            super().initialize(**named)
            self.ready()

        def optim_step(self):
            return self.counted(super().optim_step)

    class Trainer(Counting):
        def __init__(self, config):
            super().__init__(config)
            self.ready()

        def train_step(self, batches):
            self.counted(lambda: super(Trainer, self).train_step(batches))

    return Engine if VERSION >= (0, 4) else Trainer


def leave_time(manager, step):
    if RESULT.stem == "again" and manager.last_outcome and manager.last_outcome.contributed:
        BACK.touch()
    if os.environ["REPLICA_ID"] != "replica_0" or step < 6 or BACK.exists():
        return
    deadline = time.monotonic() + 300
    while not BUILT.exists():
        assert time.monotonic() < deadline, "the other group was not restarted"
        time.sleep(0.05)
    time.sleep(0.5)


if __name__ == "__main__":
    cpu.prepare(VERSION)
    trainer = importlib.import_module("torchtitan.train").Trainer
    if VERSION >= (0, 4):
        trainer.engine_cls = with_state(trainer.engine_cls)
    else:
        ours = importlib.import_module(f"torchft_plus.titan.v0{VERSION[1]}.trainer").FaultTolerantTrainer
        ours.__bases__ = (ours.__bases__[0], with_state(trainer))
    runpy.run_path(str(Path(__file__).with_name("titan_process.py")), run_name="__main__")
