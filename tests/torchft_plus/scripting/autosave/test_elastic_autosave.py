"""An autosave of an elastic run resumes in the default mode, whose random numbers differ."""

import json
import signal
from contextlib import suppress

import pytest
import torch
from support.checkpoint_jobs import lone_manager
from support.data_world import Numbers
from torch import nn
from torch.utils.data import DataLoader

from torchft_plus import GracefulExit, SettingsError, prepare


class Augmented(Numbers):
    def __getitem__(self, index):
        return index + torch.rand(4)


ROWS = torch.ones(16, 4).cumsum(0)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", str(tmp_path))
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    with torch.random.fork_rng():
        yield


def launch(dataset, leaves, scale=1, **options):
    """Return the steps that this launch has taken."""
    steps = []
    with lone_manager() as manager:
        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(4, 16), nn.Dropout(0.5), nn.Linear(16, 1))
        optimizer = torch.optim.SGD(net.parameters(), 0.001)
        model, optimizer, loader = prepare(manager, net, optimizer, DataLoader(dataset, 2), **options)
        with suppress(GracefulExit):
            for step in loader.steps(6):
                for batch in step:
                    (scale * model(batch)).square().mean().backward()
                optimizer.step()
                steps.append(step.number)
                if leaves and len(steps) == 1:
                    manager._on_sigterm(signal.SIGTERM, None)
    return steps


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dataset", "names_mode"), [(ROWS, True), (Augmented(16), False)], ids=["dropout", "augmented, 0.7.0"]
)
def test_the_unchanged_script_continues(tmp_path, dataset, names_mode):
    first = launch(dataset, leaves=True, batch="elastic")
    assert len(first) < 6
    if not names_mode:
        (path,) = tmp_path.rglob("job.json")
        record = json.loads(path.read_text())
        del record["samples"][0]["is_elastic"]
        path.write_text(json.dumps(record))
    assert first + launch(dataset, leaves=False) == [*range(6)]


@pytest.mark.slow
def test_a_job_with_other_arguments_is_refused(monkeypatch):
    monkeypatch.setattr("sys.argv", ["train.py", "--teacher", "models/a"])
    launch(ROWS, leaves=True, batch="elastic")
    monkeypatch.setattr("sys.argv", ["train.py", "--teacher", "models/b"])
    with pytest.raises(SettingsError, match="differs in --teacher"):
        launch(ROWS, leaves=False, scale=2)


@pytest.mark.slow
def test_later_launches_must_repeat_the_batch():
    taken = launch(ROWS, leaves=True, batch="elastic") + launch(ROWS, leaves=True)
    with pytest.raises(SettingsError, match="another gradient"):
        launch(ROWS, leaves=False, scale=2)
    with pytest.raises(SettingsError, match="other data"):
        launch(-ROWS, leaves=False)
    assert taken + launch(ROWS, leaves=False) == [*range(6)]
