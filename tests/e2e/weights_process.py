"""A learner or a reader of published weights. Both log a hash of the whole model that only plain torch has computed.

A file named after the process in the event folder makes it die or freeze in the middle of its next transfer.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor

from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo, WeightReader
from torchft_plus.core.weights import download, manifest, server

NAME, FOLDER = os.environ["REPLICA_ID"], Path(os.environ["TORCHFT_PLUS_EVENTS"])
EVERY = 2


def note(kind: str, **fields: object) -> None:
    with (FOLDER / f"{NAME}.notes").open("a") as file:
        file.write(json.dumps({"kind": kind, **fields}) + "\n")


def hash_of(state: dict[str, torch.Tensor]) -> str:
    whole = {name: one.full_tensor() if isinstance(one, DTensor) else one for name, one in state.items()}
    data = [(name, one.bfloat16().float().numpy().tobytes()) for name, one in sorted(whole.items())]
    return hashlib.sha256(b"".join(name.encode() + values for name, values in data)).hexdigest()


def fail_in(owner: type, method: str) -> None:
    original, order, calls = getattr(owner, method), FOLDER / f"{NAME}.signal", itertools.count()

    def failing(*arguments: object) -> object:
        if order.exists() and next(calls) == 3:
            number = int(order.read_text())  # The test deletes the order once it sees the note.
            note("failing")
            os.kill(os.getpid(), number)
        return original(*arguments)

    setattr(owner, method, failing)


def learn(model: nn.Module) -> None:
    manifest.PIECE_BYTES = 512
    fail_in(server._Session, "answer")
    if (ranks := int(os.environ["WORLD_SIZE"])) > 1:
        from torch.distributed.fsdp import fully_shard

        dist.init_process_group("gloo", timeout=timedelta(seconds=60))
        for part in (model[0], model):
            fully_shard(part, mesh=dist.init_device_mesh("cpu", (ranks,)))
    manager = Manager(ProcessGroupGloo(), timeout=timedelta(seconds=60))
    wrapped = DistributedDataParallel(manager, model)
    optimizer = Optimizer(manager, torch.optim.Adam(model.parameters(), lr=0.01))
    weights = manager.publish("policy", wrapped, every=EVERY, dtype=torch.bfloat16)
    note("ports", state=manager._runtime.server.address, weights=weights._server.address)
    for step in manager.steps():
        if step % EVERY == 0 and manager.is_participating():
            found = hash_of(model.state_dict())
            if os.environ["RANK"] == "0":
                note("state", order=manager.last_commit().order, hash=found)
                if (version := weights.version) is not None and version.step == step:
                    note("published", order=version.head.order, digest=version.digest)
        time.sleep(0.05 if step < int(os.environ.get("TRAINER_PAUSE_AT", 1 << 60)) else 600)
        optimizer.zero_grad()
        wrapped(torch.randn(8, 16)).sub(1).square().mean().backward()
        optimizer.step()


def read(model: nn.Module) -> None:
    fail_in(download._Source, "receive")
    streams = bool(os.environ.get("TRAINER_STREAM"))
    reader = WeightReader("policy", None if streams else model, timeout_s=2)
    while True:
        state = dict(reader.stream(1)) if streams else reader.update(1) and model.state_dict()
        if state:
            version = reader.version
            note("took", order=version.head.order, digest=version.digest, hash=hash_of(state))


if __name__ == "__main__":
    is_reader = NAME.startswith("reader")
    torch.manual_seed(is_reader)
    # Two ranks cannot share 65 rows evenly, and one of them gets nothing of the last layer.
    (read if is_reader else learn)(nn.Sequential(nn.Linear(16, 65), nn.Linear(65, 65), nn.Linear(65, 1)))
