"""A plain loop whose parameters count how often each sample was committed. It slows down while the file ``hold`` exists."""

import json
import time
from pathlib import Path

import torch

from torchft_plus import CommittedDataLoader, DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo

SAMPLES, EPOCHS = 601, 2


class Counts(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.counts = torch.nn.Parameter(torch.zeros(SAMPLES))

    def forward(self, samples):
        return -self.counts[samples].sum()


manager, model = Manager(ProcessGroupGloo()), Counts()
manager.state.register_module("model", model)
wrapped = DistributedDataParallel(manager, model)
optimizer = Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1.0))
data = CommittedDataLoader(manager, range(SAMPLES), 1, epochs=EPOCHS)
try:
    for samples in data:
        optimizer.zero_grad()
        loss = wrapped(samples)
        if Path("hold").exists():  # The data must outlast the test's orders, even on a busy machine.
            time.sleep(0.08 if manager.current_step() < 150 else 2)
        loss.backward()
        if model.counts.grad is not None:
            model.counts.grad.mul_(manager.num_participants())
        optimizer.step()
    Path(f"{manager.replica_id()}.json").write_text(json.dumps(model.counts.round().tolist()))
finally:
    manager.shutdown()
