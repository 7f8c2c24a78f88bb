"""One group of ``bench absence``: torchdata's loader over a slow data set, and a save on request."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator

import torch
from torchdata.stateful_dataloader import StatefulDataLoader

from benchmarks.harness.channel import Channel
from torchft_plus import CommittedStream, DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo


class Numbers(torch.utils.data.IterableDataset):
    """Each batch from ``slow_from`` on takes ``read_s``."""

    def __init__(self, read_s: float, slow_from: int) -> None:
        self._read_s, self._slow_from = read_s, slow_from
        self._next = self.reads = 0

    def __iter__(self) -> Iterator[int]:
        while True:
            time.sleep(self._read_s * (self._next >= self._slow_from))
            self._next, self.reads = self._next + 1, self.reads + 1
            yield self._next

    def state_dict(self) -> dict[str, int]:
        return {"next": self._next}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._next = state["next"]


def main() -> None:
    """Train until it is killed; SIGUSR1 makes it save."""
    channel, saves = Channel(), []
    setup = channel.receive()
    signal.signal(signal.SIGUSR1, lambda *_: saves.append(setup["save_s"]))
    torch.manual_seed(0)
    manager = Manager(ProcessGroupGloo(), lighthouse_addr=setup["lighthouse"], replica_id=setup["replica_id"])
    model = DistributedDataParallel(manager, torch.nn.Linear(64, 64))
    optimizer = Optimizer(manager, torch.optim.AdamW(model.parameters()))
    data = Numbers(setup["read_s"], setup["slow_from"])
    stream = CommittedStream(manager, StatefulDataLoader(data, batch_size=None), groups=2)
    for number in stream:
        if not manager.start_step().catching_up:
            time.sleep(setup["compute_s"] * (number >= setup["slow_from"]))
        optimizer.zero_grad()
        model(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
        channel.send(
            time=time.monotonic(),
            position=stream.position,
            groups=manager.num_participants(),
            reads=data.reads,
        )
        if saves:
            with manager.busy("saving"):
                time.sleep(saves.pop())


if __name__ == "__main__":
    main()
