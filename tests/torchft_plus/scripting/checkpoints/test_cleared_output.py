"""A starting script clears the output folder of the live job. ``tests/differential`` does that under the launcher."""

import errno
import os
import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.checkpoint_jobs import Job, lone_job, manager_of, plain_weights, steps_in

from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.manager.job.saves.saved_files import restore_without_manager
from torchft_plus.core.process import standby
from torchft_plus.core.process.checkpoint_backup import VARIABLE, CheckpointBackup, RemovedCheckpoints

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")


@pytest.fixture
def backup(tmp_path, monkeypatch):
    monkeypatch.setenv(VARIABLE, str(tmp_path / "shelter"))
    return CheckpointBackup(tmp_path / "shelter")


@pytest.fixture
def out(tmp_path):
    return tmp_path / "project/out"


def contents_of(folder):
    return {path: (path.read_bytes(), path.stat().st_nlink) for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("background", [False, True])
def test_checkpoints_from_before_and_during_a_start_are_put_back(backup, out, background):
    with lone_job() as job:
        job.train(3, out, keep=None, background=background)
        backup.open("restart")
        job.train(5, out, keep=None, background=background)
    before = {path: (data, 1) for path, (data, _) in contents_of(out).items()}
    shutil.rmtree(out)
    assert len(backup.close("restart").restored) == 2
    assert contents_of(out) == before


def test_what_the_job_prunes_during_a_start_stays_away(backup, out):
    with lone_job() as job:
        job.train(3, out, keep=1)
        backup.open("restart")
        job.train(40, out, keep=1)
    assert backup.close("restart") == RemovedCheckpoints()
    assert steps_in(out) == [40]
    assert len(contents_of(backup.folder)) <= 2


def test_the_links_stay_on_the_file_system_of_the_checkpoints(backup):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as scratch:
        (out := Path(scratch, "out")).mkdir()
        (out / "last.ckpt").write_text("weights")
        backup.note(str(out / "last.ckpt"), 1)
        backup.open("restart")
        shutil.rmtree(out)
        backup.close("restart")
        assert contents_of(Path(scratch)) == {out / "last.ckpt": (b"weights", 1)}


@pytest.fixture
def no_links(monkeypatch):
    def refuse(*args, **options):
        raise OSError(errno.EPERM, "no links")

    monkeypatch.setattr(os, "link", refuse)


@pytest.mark.parametrize("find_loss", [restore_without_manager, standby._close_backup])
def test_a_loss_that_is_found_without_an_event_log_reaches_the_agent(
    backup, tmp_path, no_links, monkeypatch, find_loss
):
    monkeypatch.setenv("TORCHFT_PLUS_INCARNATION", "restart")
    (saved := tmp_path / "last.ckpt").write_text("weights")
    backup.note(str(saved), 1)
    backup.open("restart")
    saved.unlink()
    find_loss()
    assert [fields["code"] for fields in backup.close("restart").warnings()] == ["checkpoints_removed"]
    assert backup.close("restart") == RemovedCheckpoints()


@pytest.mark.policy("checkpoints_removed")
def test_without_hard_links_the_loss_is_reported_and_the_job_saves_again(backup, out, no_links, caplog):
    with lone_job() as job:
        job.train(3, out)
        backup.open("restart")
        shutil.rmtree(out)
        job.manager._job.saves.files.restore()
        assert "are lost" in caplog.text
        assert job.manager.events.unaccepted == ["checkpoints_removed"]
        job.train(8)
    with lone_job() as job:
        assert job.manager.load_checkpoint(out)
        assert job.train(9) == plain_weights(9)


def test_without_a_launcher_the_writer_notices_the_loss_when_the_group_joins(out, caplog):
    def train_until_saved(job):
        while not list(out.rglob("*.safetensors")) and job.manager.current_step() < 5_000:
            job.train(job.manager.current_step() + 1)
        job.manager.shutdown()

    with (
        LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse,
        ThreadPoolExecutor(2) as pool,
    ):
        writer = Job(manager_of(lighthouse))
        writer.train(2, out)
        writer.train(8)
        shutil.rmtree(out)
        list(pool.map(train_until_saved, [writer, Job(manager_of(lighthouse, 1))]))
    assert caplog.text.count("are lost") == 1
    assert list(out.rglob("*.safetensors"))


@pytest.mark.parametrize(("folder", "losses"), [("out", 0), ("best", 1)])
def test_a_checkpoint_that_a_leaving_group_has_pruned_is_no_loss(backup, out, folder, losses, caplog):
    with lone_job() as job:
        job.train(2, out)
        job.train(8)
        files = job.manager._job.saves.files
        watched = files._watched
        assert watched.was_seen.result()
        first = Path(watched.path).relative_to(out)
        later = out.parent / folder / str(first).replace("2", "9")
        shutil.rmtree(out)
        later.parent.mkdir(parents=True)
        later.write_text("weights")
        backup.note(str(later), 9)
        files._check(watched, watched.quorum_id + 1)
        watched.exists.result()
        job.train(9)
    assert caplog.text.count("are lost") == losses
