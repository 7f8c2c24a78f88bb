"""An autosave of an elastic run resumes in the default mode, whose random numbers differ."""

import signal
from contextlib import suppress

import pytest
import torch
from support.data_world import Numbers
from support.small_loops import a_manager
from torch import nn
from torch.utils.data import DataLoader

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import GracefulExit, prepare


class Augmented(Numbers):
    def __getitem__(self, index):
        return index + torch.rand(4)


def launch(dataset, leaves, **options):
    """Return the steps that this launch has taken."""
    steps = []
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        manager = a_manager(lighthouse)
        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(4, 16), nn.Dropout(0.5), nn.Linear(16, 1))
        optimizer = torch.optim.SGD(net.parameters(), 0.001)
        model, optimizer, loader = prepare(manager, net, optimizer, DataLoader(dataset, 2), **options)
        with suppress(GracefulExit):
            for step in loader.steps(4):
                for batch in step:
                    model(batch).square().mean().backward()
                optimizer.step()
                steps.append(step.number)
                if leaves and step.number == 1:
                    manager._on_sigterm(signal.SIGTERM, None)
        manager.shutdown()
    return steps


@pytest.mark.slow
@pytest.mark.parametrize(
    "dataset", [torch.ones(16, 4).cumsum(0), Augmented(16)], ids=["dropout", "augmented"]
)
def test_the_unchanged_script_continues(tmp_path, monkeypatch, dataset):
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", str(tmp_path))
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    with torch.random.fork_rng():
        first = launch(dataset, leaves=True, batch="elastic")
        assert len(first) < 4
        assert first + launch(dataset, leaves=False) == [0, 1, 2, 3]
