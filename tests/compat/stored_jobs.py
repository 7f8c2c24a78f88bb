"""Writes what a release saves for each kind of loop, with that release's own continuation as the oracle.

    PYTHONPATH=CHECKOUT python tests/compat/stored_jobs.py tests/compat/fixtures/RELEASE

These are ``save_checkpoint`` and ``progress()`` with a prepared loader, and ``save_checkpoint`` under DiLoCo, under
LocalSGD and at a URL, and the save on leaving. The tests run the same loops with today's code.
"""

import json
import os
import random
import sys
import uuid
from functools import partial
from pathlib import Path
from unittest import mock

import fsspec
import torch
from stored_state import lone_manager, pack
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from torchft_plus import DiLoCo, LocalSGD, prepare
from torchft_plus.scripting.checkpoints.script_checkpoints import checkpoints_of

SAVED_STEP = 4
"""With a loader, this is within the second epoch."""


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 2), nn.Tanh(), nn.Linear(2, 1)).double()


def loss_of(model, numbers):
    return model((numbers[:, None] * torch.arange(1.0, 4.0)).double().sin()).sub(1).square().mean()


def weights_of(model):
    return torch.cat([one.detach().flatten() for one in model.parameters()]).tolist()


def with_loader(manager, folder, save, batch, own_format=False):
    net = make_model()
    split = {"virtual_groups": 2} if batch == "constant" else {"accumulate": 2}
    data = DataLoader(list(range(12)), 2, shuffle=True)
    model, optimizer, loader = prepare(
        manager, net, torch.optim.AdamW(net.parameters(), 0.05), data, batch=batch, **split
    )
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    if not own_format:
        manager.load_checkpoint(folder)
    elif not save:
        for name, state in torch.load(folder / "state.pt").items():
            parts[name].load_state_dict(state)
        manager.load_progress(json.loads((folder / "progress.json").read_text()))
    observed = {"first_step": manager.current_step(), "epochs": [], "samples": []}
    for epoch in loader.epochs(3):
        for step in loader.steps():
            optimizer.zero_grad()
            for numbers in step:
                loss_of(model, numbers).backward()
                observed["samples"] += numbers.tolist()
            optimizer.step()
            scheduler.step()
            observed["epochs"].append(epoch)
            if save and manager.current_step() == SAVED_STEP:
                if own_format:
                    folder.mkdir()
                    torch.save({name: part.state_dict() for name, part in parts.items()}, folder / "state.pt")
                    (folder / "progress.json").write_text(json.dumps(manager.progress()))
                else:
                    manager.save_checkpoint(folder)
    return observed | {"weights": weights_of(net)}


def at_url(manager, folder, save):
    """Keep the objects, which include the markers of complete files, as the files of ``folder``."""
    objects, files = (
        fsspec.get_mapper(url := f"memory://{uuid.uuid4().hex}/run"),
        fsspec.get_mapper(str(folder)),
    )
    objects.update(files)
    observed = with_loader(manager, url, save, "constant")
    files.update(objects)
    objects.clear()
    return observed


class RandomStream(IterableDataset):
    def __init__(self, rank):
        self.rank = rank
        self.level = 0

    def __iter__(self):
        return (random.randrange(100) + self.rank + self.level for _ in range(40))


def with_stream(manager, folder, save):
    """The reader states have the stream's generator, and the script's change to the stream."""
    random.seed(int(save))
    net = make_model()
    optimizer = torch.optim.AdamW(net.parameters(), 0.05)
    model, optimizer, loader = prepare(
        manager, net, optimizer, lambda rank, _: DataLoader(RandomStream(rank), 2), batch="constant"
    )
    manager.load_checkpoint(folder)
    first_step = manager.current_step()
    for step in loader.steps(7):
        for numbers in step:
            loss_of(model, numbers).backward()
        optimizer.step()
        if step.number == 1:
            loader.dataset.level = 5
        if save and manager.current_step() == SAVED_STEP:
            manager.save_checkpoint(folder)
    return {"first_step": first_step, "weights": weights_of(net)}


def after_leaving(manager, folder, save):
    """The name of this save is a digest of the script's name and of its last checkpoint."""
    net = make_model()
    optimizer = torch.optim.AdamW(net.parameters(), 0.05)
    model, optimizer, loader = prepare(manager, net, optimizer, DataLoader(range(20), 2), batch="constant")
    with mock.patch("sys.argv", ["train.py"]):
        manager.load_checkpoint(folder)
        first_step = manager.current_step()
        for step in loader.steps(7):
            for numbers in step:
                loss_of(model, numbers).backward()
            optimizer.step()
            if save and manager.current_step() == 2:
                manager.save_checkpoint(folder)
            if save and manager.current_step() == SAVED_STEP:
                checkpoints_of(manager).save_last_state(within_step=False)
    return {"first_step": first_step, "weights": weights_of(net)}


def with_windows(manager, folder, save, diloco, inner_class=torch.optim.SGD):
    model = make_model()
    inner = inner_class(model.parameters(), lr=0.1)
    if diloco:
        outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
        windows = DiLoCo(manager, [model], inner, outer, sync_every=2)
    else:
        windows = LocalSGD(manager, model, inner, sync_every=2)
    manager.load_checkpoint(folder)
    first_step = manager.current_step()
    with windows:
        while (step := manager.current_step()) < 7:
            inner.zero_grad()
            loss_of(model, torch.arange(step, step + 2)).backward()
            inner.step()
            if save and step < manager.current_step() == SAVED_STEP:
                manager.save_checkpoint(folder)
    return {"first_step": first_step, "weights": weights_of(model)}


SINCE_0_5 = {
    "stream": with_stream,
    "left": after_leaving,
    "diloco_adam": partial(with_windows, diloco=True, inner_class=torch.optim.AdamW),
}
JOBS = {
    **SINCE_0_5,
    "constant": partial(with_loader, batch="constant"),
    "elastic": partial(with_loader, batch="elastic"),
    "progress": partial(with_loader, batch="constant", own_format=True),
    "url": at_url,
    "diloco": partial(with_windows, diloco=True),
    "local_sgd": partial(with_windows, diloco=False),
}


def train(name, parent, save=False):
    """Train a job to its end, from the start if ``save`` and otherwise from its checkpoint. Return what is observed."""
    with mock.patch.dict(os.environ, NUM_REPLICA_GROUPS="1"), lone_manager() as manager:
        return JOBS[name](manager, parent / name, save) | {"batches": manager.batches_committed()}


def write_jobs():
    expected = {}
    for name in JOBS:
        undisturbed = train(name, Path.cwd(), save=True)
        expected[name] = train(name, Path.cwd())
        assert expected[name]["weights"] == undisturbed["weights"], name
    Path("expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    pack(Path(sys.argv[1]).resolve() / "jobs.tar.xz", write_jobs)
