"""The verdict names no checkpoint that is damaged or gone, and takes no failure of the storage for a loss."""

import errno
import os
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest
from test_summary import commit, event

from lighthouse.common.deadlines import launcher as deadlines
from lighthouse.history.run import RunHistory
from lighthouse.history.summary import End
from lighthouse.history.summary_text import summary_lines
from torchft_plus.core.launch.supervisor import Supervisor
from torchft_plus.core.manager.job.resuming.loading import NoUsableCheckpoint, newest_usable

ON_DISK = "The checkpoint of step 12 is on disk"
OLDER = "the newest known checkpoint is of step 8, so steps 9 to 12 are lost"
NONE = "no checkpoint is known since the run resumed from step 4, so steps 5 to 12 are lost"


def run_that_saved(folder):
    """It has resumed from step 4, and saved steps 8 and 12. Without a folder, they are in an object store."""
    history = RunHistory()
    for step in range(5, 13):
        history.add(commit("replica_0.0", step, step))
        if step % 4 == 0:
            path = f"{folder}/step-{step}" if folder else ""
            history.add(event("replica_0.0", step, "saved", step=step, commit=step, name="", path=path))
    return history


def verdict(history, is_local=True):
    launcher = SimpleNamespace(
        _history=history,
        _run=SimpleNamespace(launch=SimpleNamespace(is_local=is_local)),
        _log=SimpleNamespace(emit=lambda kind, **fields: history.add(event("launcher", 20, kind, **fields))),
        _clock=SimpleNamespace(now_s=float),
        _poll=lambda _: None,
    )
    Supervisor._report_gone_checkpoints(launcher)
    return "\n".join(summary_lines(history.summary(End(False, "stopped"))))


@pytest.mark.parametrize(
    ("existing", "is_local", "line"),
    [
        ([8, 12], True, ON_DISK),
        ([12], True, ON_DISK),
        ([8], True, OLDER),
        ([], True, NONE),
        ([8], False, OLDER),
        ([], False, ON_DISK),
        ([1], False, ON_DISK),  # This host has another folder at that path.
    ],
)
def test_a_checkpoint_that_is_gone(tmp_path, existing, is_local, line):
    for step in existing:
        (tmp_path / f"folder/step-{step}").mkdir(parents=True)
    text = verdict(run_that_saved(tmp_path / "folder"), is_local)
    assert line in text and ("step-12 is gone" in text) == (line != ON_DISK)


@pytest.mark.parametrize("storage", ["fails", "is silent"])
def test_storage_that_does_not_answer_proves_no_loss(tmp_path, monkeypatch, storage):
    def listdir(path):
        if storage == "fails":
            raise OSError(errno.ESTALE, "stale")
        over.wait(60)
        return []

    over = threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr(deadlines, "LAST_LOOK", replace(deadlines.LAST_LOOK, s=0.1))
        patch.setattr(os, "listdir", listdir)
        text = verdict(run_that_saved(tmp_path))
        over.set()
    assert ON_DISK in text


@pytest.mark.parametrize("folder", ["/nowhere/run", ""], ids=["file system", "object store"])
@pytest.mark.parametrize(("damaged", "line"), [([120], ON_DISK), ([120, 12], OLDER), ([120, 12, 8], NONE)])
def test_a_checkpoint_that_a_group_has_found_damaged(folder, damaged, line):
    def load(step):
        if step in damaged:
            raise EOFError

    history = run_that_saved(folder)
    try:
        newest_usable(
            [120, 12, 8],
            load,
            lambda text: history.add(event("replica_0.0", 15, "warning", text=text)),
            describe="run/step-{}".format,
        )
    except NoUsableCheckpoint as error:
        history.add(event("replica_0.0", 16, "fatal", status=2, reason=str(error)))
    assert line in verdict(history, is_local=False)
