"""A checkpoint that the storage fails to look up does not count as missing."""

import contextlib
import errno
import os
from unittest import mock

import pytest
from support.storage_faults import fail_requests

from torchft_plus.core.manager.job.folders.staging import Staging
from torchft_plus.core.manager.job.saves.storage import sync
from torchft_plus.core.process.checkpoint_backup import CheckpointBackup
from torchft_plus.integrations.common.late_writer import LateWriter
from torchft_plus.integrations.hf import checkpoint_folder


@contextlib.contextmanager
def raises_if_stale(function, path):
    """Let ``os.function`` fail for ``path``, and expect that error from the block."""
    stock = getattr(os, function)

    def fail(target, **options):
        if str(target).rstrip("/") == str(path):
            raise OSError(errno.ESTALE, "stale")
        return stock(target, **options)

    with mock.patch.object(os, function, fail), pytest.raises(OSError, match="stale"):
        yield


@pytest.mark.parametrize(("function", "name"), [("stat", "checkpoint-2"), ("listdir", "")])
def test_no_older_checkpoint_passes_for_the_newest(tmp_path, function, name):
    for step in (1, 2):
        (tmp_path / f"checkpoint-{step}").mkdir()
    with raises_if_stale(function, tmp_path / name):
        checkpoint_folder.numbered(tmp_path, "checkpoint-")


@pytest.mark.parametrize(("function", "name"), [("stat", "shards/0"), ("scandir", "shards")])
def test_a_save_is_neither_listed_nor_committed_without_one_of_its_files(tmp_path, function, name):
    staging = Staging(tmp_path / "latest", "group", "1")
    (staging.path / "shards").mkdir(parents=True)
    (staging.path / "shards/0").touch()
    with raises_if_stale(function, staging.path / name):
        checkpoint_folder.write_progress(staging.path, {})
    with raises_if_stale(function, staging.path / name):
        staging.commit(staging.path)
    assert not staging.target.exists()


def test_a_sync_is_not_skipped(tmp_path):
    with raises_if_stale("stat", tmp_path):
        sync(tmp_path)


def test_a_backup_does_not_pass_for_closed(tmp_path):
    backup = CheckpointBackup(tmp_path)
    backup.open("first")
    with raises_if_stale("stat", tmp_path / "starting/first"):
        backup.close("first")


def test_a_late_writer_does_not_replace_a_checkpoint_whose_step_it_cannot_read(tmp_path, monkeypatch):
    asked = tmp_path / "epoch_1"
    asked.mkdir()
    checkpoint_folder.write_progress(asked, {"step": 9})
    job = mock.Mock(**{"manager.current_step.return_value": 9})
    writer = LateWriter(job, mock.Mock(has_missed_steps=True, reads_step=False))
    assert writer.folder_for(asked) == asked
    fail_requests(monkeypatch, asked, "open", lambda n: True)
    assert writer.folder_for(asked).name == "epoch_1-step-9"
