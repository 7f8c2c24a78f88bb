"""Writes a checkpoint of a script whose state callables use torch's ``get_state_dict``, while a layer has no optimizer state.

    PYTHONPATH=CHECKOUT python tests/compat/stored_callables.py tests/compat/fixtures/RELEASE

The oracle is the same training without an interruption.
"""

import json
import shutil
import sys
from pathlib import Path

import torch
from stored_state import lone_manager, pack
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from torchft_plus import DistributedDataParallel

SAVED_STEP = 2
LAST_STEP = 4


def train(folder, last_step):
    """Resume, train and save. Return the first step and the weights. The first layer is updated only after ``SAVED_STEP``."""
    with lone_manager() as manager:
        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1)).double()
        model, optimizer = DistributedDataParallel(manager, net), torch.optim.Adam(net.parameters(), 0.1)

        def load(state):
            set_state_dict(net, optimizer, model_state_dict=state[0], optim_state_dict=state[1])

        manager.set_state_dict_fns(load, lambda: list(get_state_dict(net, optimizer)))
        manager.load_checkpoint(folder)
        first_step = manager.current_step()
        while (step := manager.current_step()) < last_step:
            manager.start_quorum()
            model(torch.arange(3.0).double() + step).square().sum().backward()
            assert manager.should_commit()
            if step < SAVED_STEP:
                net[0].zero_grad()
            optimizer.step()
            optimizer.zero_grad()
        manager.save_checkpoint(folder)
    return first_step, [value for one in net.parameters() for value in one.flatten().tolist()]


def write_checkpoint():
    train("saved", SAVED_STEP)
    _, weights = train("uninterrupted", LAST_STEP)
    shutil.rmtree("uninterrupted")
    Path("expected.json").write_text(json.dumps(weights))


if __name__ == "__main__":
    pack(Path(sys.argv[1]).resolve() / "callables.tar.xz", write_checkpoint)
