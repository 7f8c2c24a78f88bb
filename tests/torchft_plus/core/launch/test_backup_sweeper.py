"""The launcher removes the links to checkpoints that lost hosts have left."""

import itertools
import shutil
import time
from unittest import mock

import pytest
from support.launching import eventually

from torchft_plus.core.launch.cluster.backup_sweeper import BackupSweeper
from torchft_plus.core.launch.host.startup_backup import StartupBackup
from torchft_plus.core.process.checkpoint_backup import FOLDER, CheckpointBackup


@pytest.fixture
def backup(tmp_path):
    return CheckpointBackup(tmp_path / "run" / FOLDER)


@pytest.fixture
def saved(tmp_path, backup):
    (tmp_path / "out").mkdir()
    (file := tmp_path / "out/last.ckpt").write_text("weights")
    backup.note(str(file), 1)
    return file


def test_only_a_running_start_keeps_its_links_and_only_until_the_end(tmp_path, backup, saved):
    for name in ("running", "lost", "closing", "opening"):
        backup.open(name)
    (backup.folder / "starting/closing").rename(backup.folder / "closed-closing")
    (tmp_path / f".torchft_plus-opening-{'0' * 16}").hardlink_to(saved)
    (of_another_run := tmp_path / f".torchft_plus-other-{'0' * 16}").touch()
    sweeper = BackupSweeper(tmp_path / "run", "running".__eq__, log := mock.Mock())
    clock = itertools.count()
    while saved.stat().st_nlink > 2 or backup.incarnations() != {"running"}:
        sweeper.tick(now_s := next(clock))
        assert now_s < 6000
        time.sleep(0.01)
    assert saved.stat().st_nlink == 2
    sweeper.finish()
    assert saved.stat().st_nlink == 1 and of_another_run.exists() and not log.emit.called


def test_links_remain_until_what_the_lost_script_has_cleared_is_back(tmp_path, backup, saved):
    backup.open("lost")
    shutil.rmtree(saved.parent)
    saved.parent.touch()
    sweeper = BackupSweeper(tmp_path / "run", lambda _: False, log := mock.Mock())
    sweeper.finish()
    assert "may keep pruned checkpoints" in log.emit.call_args.kwargs["text"]
    saved.parent.unlink()
    sweeper.finish()
    assert "put back" in log.emit.call_args.kwargs["text"]
    assert (saved.read_text(), saved.stat().st_nlink) == ("weights", 1)


@pytest.mark.parametrize(("offered", "used"), [("run", "run"), ("not mounted", "pod")])
def test_a_pod_uses_the_launchers_folder_if_it_sees_that(tmp_path, saved, monkeypatch, offered, used):
    monkeypatch.setattr("torchft_plus.core.launch.host.startup_backup.deadlines.CHECKPOINT_BACKUP_S", 100)
    own = StartupBackup(CheckpointBackup(tmp_path / "pod" / FOLDER), mock.Mock())
    own.share(tmp_path / offered)
    eventually(lambda: own.settle() and own.prepare("start"))
    assert own.folder == tmp_path / used / FOLDER and CheckpointBackup(own.folder).incarnations() == {"start"}
