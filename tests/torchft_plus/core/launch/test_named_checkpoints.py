"""The verdict names no checkpoint that is damaged or gone, and takes no failure of the storage for a loss."""

import contextlib
import errno
import os
import threading
from types import SimpleNamespace

import pytest
from fsspec.implementations.memory import MemoryFileSystem
from test_summary import commit, event

from lighthouse.common.messages import Head
from lighthouse.history.run import RunHistory
from lighthouse.history.summary import End
from lighthouse.history.summary_text import summary_lines
from torchft_plus.core.config import urls
from torchft_plus.core.launch import gone_checkpoints
from torchft_plus.core.launch.supervisor import Supervisor
from torchft_plus.core.manager.job.resuming.loading import NoUsableCheckpoint, newest_usable
from torchft_plus.core.manager.job.resuming.run_checkpoints import RunCheckpoints, StartingGroup
from torchft_plus.core.process.own_saves import OWN_SAVES_VARIABLE

ON_DISK = "The checkpoint of step 12 is on disk"
OLDER = "the newest known checkpoint is of step 8, so steps 9 to 12 are lost"
NONE = "no checkpoint is known since the run resumed from step 4, so steps 5 to 12 are lost"


def run_that_saved(folder):
    """It has resumed from step 4, and saved steps 8 and 12. Without a folder, the log does not say where."""
    history = RunHistory()
    for step in range(5, 13):
        history.add(commit("replica_0.0", step, step))
        if step % 4 == 0:
            path = f"{folder}/step-{step}" if folder else ""
            history.add(event("replica_0.0", step, "saved", step=step, commit=step, name="", path=path))
    return history


def verdict(history, is_local=True, env=()):
    launcher = SimpleNamespace(
        _history=history,
        _run=SimpleNamespace(launch=SimpleNamespace(is_local=is_local, env=env)),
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
        patch.setattr(gone_checkpoints, "LAST_LOOK_S", 0.1)
        patch.setattr(os, "listdir", listdir)
        text = verdict(run_that_saved(tmp_path))
        over.set()
    assert ON_DISK in text


@pytest.mark.parametrize("folder", ["/nowhere/run", ""], ids=["with a path", "without"])
@pytest.mark.parametrize(("damaged", "line"), [([120], ON_DISK), ([120, 12], OLDER), ([120, 12, 8], NONE)])
def test_a_checkpoint_that_a_group_has_found_damaged(folder, damaged, line):
    def load(step):
        if step in damaged:
            raise EOFError

    history = run_that_saved(folder)
    with contextlib.suppress(NoUsableCheckpoint):
        newest_usable(
            [120, 12, 8],
            load,
            lambda text: None,
            describe="run/step-{}".format,
            note_unusable=lambda step: history.add(
                event("replica_0.0", 15, "unusable", checkpoint=f"run/step-{step}")
            ),
        )
    assert line in verdict(history, is_local=False)


def test_the_text_of_a_message_decides_nothing():
    history = run_that_saved("")
    text = "the checkpoint run/step-12 is damaged (EOFError), and no other checkpoint is usable"
    history.add(event("replica_0.0", 15, "warning", text=text))
    history.add(event("replica_0.0", 16, "fatal", reason=text))
    assert ON_DISK in verdict(history)


@pytest.mark.parametrize("failure", [EOFError, None])
def test_a_damaged_replacement_of_a_named_checkpoint(tmp_path, monkeypatch, failure):
    def head_in(path):
        if path.endswith("step-8"):
            return Head(8, 1)
        if failure:
            raise failure
        return None

    monkeypatch.setenv(OWN_SAVES_VARIABLE, str(tmp_path / "own"))
    history = run_that_saved(tmp_path)
    warnings = []
    group = StartingGroup(
        "replica_0",
        lambda decide: decide(),
        warnings.append,
        lambda: None,
        note_unusable=lambda path: history.add(event("replica_0.0", 15, "unusable", checkpoint=path)),
    )
    run_checkpoints = RunCheckpoints(group)
    run_checkpoints.begin_with("/named")
    for step in (8, 12):
        (tmp_path / f"step-{step}").mkdir()
        run_checkpoints.requested(f"{tmp_path}/step-{step}", Head(step, 1))
    run_checkpoints.requested(f"{tmp_path}/step-13", Head(13, 1))  # It was never written.
    assert run_checkpoints.replacements("/named", head_in) == [f"{tmp_path}/step-8"]
    assert "step-12 is damaged" in warnings[0] and OLDER in verdict(history)


@pytest.mark.parametrize(
    ("existing", "trouble", "line"),
    [
        ([8, 12], "", ON_DISK),
        ([8], "", OLDER),
        ([4], "", NONE),
        ([], "", ON_DISK),
        ([8], "denied", ON_DISK),
        ([8], "silent", ON_DISK),
        ([8], "configured for the ranks", ON_DISK),
    ],
)
def test_a_checkpoint_in_an_object_store(tmp_path, monkeypatch, existing, trouble, line):
    def ls(*arguments, **options):
        if trouble == "silent":
            over.wait(60)
        raise RuntimeError("no credentials")

    over = threading.Event()
    folder = f"memory://{tmp_path.name}"
    monkeypatch.setitem(urls.PACKAGES, "memory", "fsspec")
    monkeypatch.setattr(MemoryFileSystem, "store", {})
    for step in existing:
        MemoryFileSystem().pipe_file(f"{folder}/step-{step}/.metadata", b"")
    if trouble in ("denied", "silent"):
        monkeypatch.setattr(MemoryFileSystem, "ls", ls)
        monkeypatch.setattr(gone_checkpoints, "LAST_LOOK_S", 0.1)
    env = {"AWS_PROFILE": "other"} if trouble == "configured for the ranks" else {}
    text = verdict(run_that_saved(folder), is_local=False, env=env)
    over.set()
    assert line in text and ("step-12 is gone" in text) == (line != ON_DISK)


@pytest.mark.parametrize("kind", ["fatal", "crashed"])
@pytest.mark.parametrize("cause", ["folder_taken_over", "folder_in_use"])
def test_a_launch_whose_folder_another_one_has(kind, cause):
    history = run_that_saved("")
    history.add(commit("replica_0.0", 13, 13))
    history.add(event("replica_0.0", 14, kind, status=2, reason="why", cause=cause))
    history.add(event("replica_1.0", 15, kind, status=2, reason="why", cause="folder_in_use"))
    *_, saved, last = summary_lines(history.summary(End(False, "stopped", 2)))
    assert last == "Exit status 2: another launch has the checkpoint folder."
    # No launch continues the steps of a script that is refused at its first save.
    assert saved.startswith("NOT SAVED" if cause == "folder_in_use" else "Another launch has taken over")


def test_a_second_launch_that_is_refused_before_it_trains():
    history = RunHistory()
    history.add(event("replica_0.0", 1, "crashed", status=2, reason="why", cause="folder_in_use"))
    lines = summary_lines(history.summary(End(False, "stopped", 2)))
    assert lines[1:] == ["Exit status 2: another launch has the checkpoint folder."]
