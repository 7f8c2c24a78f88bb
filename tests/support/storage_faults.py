"""One table of what storage does to complete checkpoints, and of where a starting group must then resume.

Every format plays every row. ``save_sweep.py`` has the faults during a save, and ``tests/contract`` those of whole jobs.
"""

import builtins
import errno
import io
import os
import shutil
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from torchft_plus import SettingsError, StateError
from torchft_plus.core.config import ConfigError
from torchft_plus.core.manager.job.resuming import loading
from torchft_plus.core.manager.job.saves import storage_errors
from torchft_plus.core.process import deadlines
from torchft_plus.core.process.checkpoint_backup import VARIABLE, CheckpointBackup
from torchft_plus.core.process.own_saves import OWN_SAVES_VARIABLE

NEWEST = "the newest checkpoint"
PREVIOUS = "the one before"
PEERS = "the peers' state"
REFUSAL = "an error"
NOWHERE = "status 75"


class Checkpoints:
    """A front end's checkpoints in ``folder``. A subclass uses the front end as a script would."""

    names_damage = True
    """Whether the log names a damaged checkpoint that is skipped."""
    unused_requests = ()
    """The keys of ``REQUESTS`` that a load does without."""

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


REQUESTS = {
    "open": [(builtins, "open"), (io, "open")],
    "stat": [(os, "stat")],
    "list": [(os, "listdir"), (os, "scandir")],
}


def retry_quickly(monkeypatch, attempts):
    monkeypatch.setattr(storage_errors, "_FIRST_PAUSE_S", 0.001)
    monkeypatch.setattr(storage_errors, "_LAST_PAUSE_S", 0.001)
    monkeypatch.setattr(deadlines, "STORAGE_ERRORS_S", 0.001 * attempts)


def fail_requests(monkeypatch, folder, kind, fails):
    """Answer the ``n``th request of this ``kind`` for a path in ``folder`` with EIO if ``fails(n)``. Return the failed paths."""
    counts, failed = Counter(), []

    def failing(stock):
        def request(path=".", *args, **kwargs):
            is_checkpoint = isinstance(path, str | Path) and Path(path).is_relative_to(folder)
            if is_checkpoint and "owner" not in str(
                Path(path).relative_to(folder)
            ):  # Claims have their own tests.
                counts[str(path)] += 1
                if fails(counts[str(path)]):
                    failed.append(path)
                    raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
            return stock(path, *args, **kwargs)

        return request

    for owner, name in REQUESTS[kind]:
        monkeypatch.setattr(owner, name, failing(getattr(owner, name)))
    return failed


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
    failing: tuple[str, Callable[[int], bool]] | None = None
    """See ``fail_requests``."""


FAULTS = {
    "incomplete": Fault(PREVIOUS, is_incomplete=True),
    "truncated": Fault(PREVIOUS, truncate),
    "empty": Fault(PREVIOUS, empty),
    "corrupt": Fault(PREVIOUS, overwrite),
    "unreadable": Fault(PREVIOUS, make_unreadable),
    "all damaged": Fault(REFUSAL, truncate, hits_all=True),
    "all damaged, with peers": Fault(PEERS, truncate, hits_all=True, has_peers=True),
    "cleared by the script": Fault(NEWEST, is_cleared=True),
    **{
        f"{kind} fails at first": Fault(NEWEST, failing=(kind, lambda n: n in (1, 2, 4))) for kind in REQUESTS
    },
    "open keeps failing": Fault(NOWHERE, failing=("open", lambda n: True)),
    "stat keeps failing": Fault(NOWHERE, failing=("stat", lambda n: True)),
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

        failed = []

        def before_load():
            if fault.is_cleared:
                shutil.rmtree(checkpoints.folder)
            if fault.failing:
                retry_quickly(monkeypatch, attempts=2 if fault.resumes_from == NOWHERE else 200)
                failed.append(fail_requests(monkeypatch, checkpoints.folder, *fault.failing))

        if fault.failing and fault.failing[0] in checkpoints.unused_requests:
            assert checkpoints.start(before_load) == checkpoints.weights[newest] and not failed[0]
            return
        if fault.resumes_from == NOWHERE:
            with pytest.raises(storage_errors.StorageUnavailable, match="Input/output error"):
                checkpoints.start(before_load)
            return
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
        if fault.failing:
            assert failed[0] and "damaged" not in caplog.text
        if fault.damage and fault.resumes_from == PREVIOUS and checkpoints.names_damage:
            assert "is damaged" in caplog.text

    return play


def _apply(change, files):
    assert files
    for file in files:
        change(file)
