"""``systems.trainer`` under the launcher: the same loop, but it reports to a file, since it has no pipe to the bench."""

from __future__ import annotations

import json
import os
import sys
import time
from typing import Any

import torch

from benchmarks.systems.managers import System
from benchmarks.systems.trainer import model_of, train
from benchmarks.systems.workload import Workload
from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo


class _Lines:
    def __init__(self, path: str) -> None:
        self._descriptor = os.open(path, os.O_WRONLY | os.O_APPEND)
        self._own = {"replica_id": os.environ["REPLICA_ID"], "pid": os.getpid()}

    def send(self, **fields: Any) -> None:
        os.write(self._descriptor, json.dumps(self._own | fields).encode() + b"\n")


def main() -> None:
    torch.set_num_threads(1)
    lines, workload = _Lines(sys.argv[1]), Workload(**json.loads(sys.argv[2]))
    module, optimizer = model_of(workload)
    manager = Manager(ProcessGroupGloo())
    manager.state.register_module("model", module)
    lines.send(ready=time.monotonic())
    train(lines, System(manager, DistributedDataParallel, Optimizer), module, optimizer, "ddp", workload)


if __name__ == "__main__":
    main()
