"""One group that runs on any release: the one in the folder TRAINER_RELEASE. It trains until SIGTERM."""

import logging
import os
import sys
import time

OURS = ("torchft_plus", "lighthouse")
# The process that this one was forked from has imported a few current modules, and their import hooks.
for name in [name for name in sys.modules if name.partition(".")[0] in OURS]:
    del sys.modules[name]
sys.meta_path[:] = [finder for finder in sys.meta_path if not finder.__module__.startswith(OURS)]
sys.path.insert(0, os.environ["TRAINER_RELEASE"])

import torch  # noqa: E402

import torchft_plus as ft  # noqa: E402

assert ft.__file__.startswith(os.environ["TRAINER_RELEASE"] + "/torchft_plus")
logging.basicConfig(level=logging.INFO)
torch.manual_seed(0)
manager, model = ft.Manager(ft.ProcessGroupGloo(), digest_every=1), torch.nn.Linear(4, 1)
manager.state.register_module("model", model)
replicated = ft.DistributedDataParallel(manager, model)
optimizer = ft.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
generator = torch.Generator().manual_seed(sum(os.environ["REPLICA_ID"].encode()))
while True:
    optimizer.zero_grad()
    replicated(torch.randn(4, generator=generator)).square().sum().backward()
    optimizer.step()
    time.sleep(0.05)
