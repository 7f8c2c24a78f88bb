"""A job that never computes the batch after its autosave still records its data, which a later launch must repeat."""

import signal
import threading
from contextlib import nullcontext, suppress

import pytest
import torch
from support.checkpoint_jobs import lone_manager, weights_of
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from torchft_plus import GracefulExit, SettingsError, prepare
from torchft_plus.scripting.autosave.autosave import autosave_of
from torchft_plus.scripting.loaders.copies.rank_loaders import Builder

SAVED = 7
"""A stream's own last check is then that of its first four batches, which have the first level."""
STEPS = 9


class Stream(IterableDataset):
    def __iter__(self):
        return map(float, range(32))


class ReadAhead(Builder):
    """As Accelerate's."""

    def reads_ahead(self, loader):
        return True


def launch(data, last_level, ending=""):
    """Return the weights. The level is in a closure, so no autosave has it."""
    level = 0

    def collate(numbers):
        return torch.tensor(numbers).add(level).sin().unsqueeze(1)

    def build(*_):
        return DataLoader(Stream() if data == "stream" else list(Stream()), 2, collate_fn=collate)

    def ends(place):
        return ending == place and manager.current_step() == SAVED

    def leave():
        manager._on_sigterm(signal.SIGTERM, None)
        while True:
            manager.exit_if_requested()

    with torch.random.fork_rng(), lone_manager() as manager, suppress(GracefulExit, ZeroDivisionError):
        torch.manual_seed(0)
        net = nn.Linear(1, 1)
        given = ReadAhead(build) if data == "stream" else build()
        model, optimizer, loader = prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1), given)
        for step in loader.steps(STEPS):
            optimizer.zero_grad()
            for batch in step:
                batch *= 2  # The record must have the batch as it was read.
                if ends("step"):
                    leave()
                if ends("crash"):
                    raise ZeroDivisionError
                model(batch).square().mean().backward()
            optimizer.step()
            level = last_level * (manager.current_step() >= 4)
            if ending == "crash" and manager.current_step() == SAVED - 1:
                autosave_of(manager).hasten()
            if ends("evaluation"):
                leave()
    for thread in threading.enumerate():
        if thread.name in ("storage-reader", "checkpoint-writer"):
            thread.join(100)
    return weights_of(net)


@pytest.mark.slow
@pytest.mark.parametrize("last_level", [0, 1], ids=["same data", "other data"])
@pytest.mark.parametrize(
    ("data", "ending"), [("map", "step"), ("map", "crash"), ("stream", "step"), ("stream", "evaluation")]
)
def test_a_resume_gives_the_undisturbed_model_or_is_refused(tmp_path, monkeypatch, data, ending, last_level):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    expected = None if last_level else launch(data, last_level)
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", str(tmp_path))
    launch(data, last_level, ending)
    assert list(tmp_path.rglob(f"step-{SAVED}-*"))
    with pytest.raises(SettingsError, match="the next batch has other data") if last_level else nullcontext():
        assert launch(data, last_level) == expected
