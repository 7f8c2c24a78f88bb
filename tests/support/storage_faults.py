"""One table of what storage does to complete checkpoints, and of where a starting group must then resume.

Every format plays every row. ``save_sweep.py`` has the faults during a save, and ``tests/contract`` those of whole jobs.
"""

import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from torchft_plus import SettingsError, StateError
from torchft_plus.core.config import ConfigError
from torchft_plus.core.manager.job.resuming import loading
from torchft_plus.core.process.checkpoint_backup import VARIABLE, CheckpointBackup
from torchft_plus.core.process.own_saves import OWN_SAVES_VARIABLE

NEWEST = "the newest checkpoint"
PREVIOUS = "the one before"
PEERS = "the peers' state"
REFUSAL = "an error"


class Checkpoints:
    """A front end's checkpoints in ``folder``. A subclass uses the front end as a script would."""

    names_damage = True
    """Whether the log names a damaged checkpoint that is skipped."""

    def __init__(self, folder):
        self.folder = folder
        self.weights = {}
        """For each saved step, the weights that the model had in memory."""

    def train(self):
        """Run a job that saves at least twice, and fill ``weights``."""
        raise NotImplementedError

    def files(self, step):
        """Return the files that hold the tensors of ``step``."""
        raise NotImplementedError

    def marks(self, step):
        """Return the files without which the save of ``step`` is not complete."""
        return self.files(step)

    def start(self, before_load):
        """Start a new group, and call ``before_load``. Return its weights after the load, or PEERS."""
        raise NotImplementedError


def weights_in(model):
    return torch.cat([one.detach().flatten() for one in model.parameters()]).tolist()


def loaded_by(manager, model):
    """Return the result of ``Checkpoints.start``."""
    return weights_in(model) if manager._runtime.has_state else PEERS


def truncate(file):
    file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])


def empty(file):
    file.write_bytes(b"")


def overwrite(file):
    file.write_bytes(b"\xa5" * file.stat().st_size)


def make_unreadable(file):
    """Permissions would not stop root."""
    file.unlink()
    file.mkdir()


@dataclass(frozen=True)
class Fault:
    resumes_from: str
    damage: Callable[[Path], object] | None = None
    """Applied to the newest checkpoint's tensors."""
    hits_all: bool = False
    is_incomplete: bool = False
    has_peers: bool = False
    is_cleared: bool = False
    """The restarted script removes the folder."""


FAULTS = {
    "incomplete": Fault(PREVIOUS, is_incomplete=True),
    "truncated": Fault(PREVIOUS, truncate),
    "empty": Fault(PREVIOUS, empty),
    "corrupt": Fault(PREVIOUS, overwrite),
    "unreadable": Fault(PREVIOUS, make_unreadable),
    "all damaged": Fault(REFUSAL, truncate, hits_all=True),
    "all damaged, with peers": Fault(PEERS, truncate, hits_all=True, has_peers=True),
    "cleared by the script": Fault(NEWEST, is_cleared=True),
}


@pytest.fixture(params=FAULTS)
def play_fault(request, tmp_path, monkeypatch, caplog):
    """Return a function that plays one row of ``FAULTS`` against a ``Checkpoints``, with the launcher's records."""
    fault, backup = FAULTS[request.param], CheckpointBackup(tmp_path / "shelter")
    monkeypatch.setenv(VARIABLE, str(backup.folder))
    monkeypatch.setenv(OWN_SAVES_VARIABLE, str(tmp_path / "own-saves"))

    def play(checkpoints):
        checkpoints.train()
        *_, previous, newest = steps = sorted(checkpoints.weights)
        assert checkpoints.weights[previous] != checkpoints.weights[newest]
        if fault.is_incomplete:
            _apply(Path.unlink, checkpoints.marks(newest))
        if fault.damage:
            for step in steps if fault.hits_all else [newest]:
                _apply(fault.damage, checkpoints.files(step))
        if fault.has_peers:
            monkeypatch.setattr(loading, "peers_hold_state", lambda *_: True)
        if fault.is_cleared:
            backup.open("restart")

        def before_load():
            if fault.is_cleared:
                shutil.rmtree(checkpoints.folder)

        if fault.resumes_from == REFUSAL:
            with pytest.raises((StateError, SettingsError, ConfigError), match="is damaged"):
                checkpoints.start(before_load)
            return
        expected = {
            NEWEST: checkpoints.weights[newest],
            PREVIOUS: checkpoints.weights[previous],
            PEERS: PEERS,
        }
        assert checkpoints.start(before_load) == expected[fault.resumes_from]
        if fault.damage and fault.resumes_from == PREVIOUS and checkpoints.names_damage:
            assert "is damaged" in caplog.text

    return play


def _apply(change, files):
    assert files
    for file in files:
        change(file)
