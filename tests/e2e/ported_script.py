"""Runs a script of docs/pytorch.md, and saves its parameters. Arguments: the script, the result file, the step to die after."""

import os
import runpy
import signal
import sys

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

import torchft_plus
from torchft_plus.core.reduce.local_tensors import local_part

script, result, dies_after = sys.argv[1:]
updates = []


class Manager(torchft_plus.Manager):
    """The other groups wait for a download, so that no batch is skipped and the result is that of plain torch."""

    def __init__(self):
        super().__init__()
        constant = {"tensor": torch.zeros(1)}
        self.state.register_tensors("no replay", lambda: constant)


def count(*_):
    updates.append(1)
    if len(updates) == int(dies_after):
        os.kill(os.getpid(), signal.SIGKILL)


torchft_plus.Manager = Manager
register_optimizer_step_post_hook(count)
model = runpy.run_path(script)["model"]
torch.save([len(updates), [local_part(one.detach()) for one in model.parameters()]], result)
