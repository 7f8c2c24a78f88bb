"""A save that is interrupted at any file operation leaves all the old files or all the new ones."""

import itertools
import os
import sys
from pathlib import Path

import pytest

from torchft_plus import SettingsError
from torchft_plus.core.manager.job.folders.staging import (
    Staging,
    complete_update,
    files_in,
    leftovers,
    local_path,
    standing_in,
)
from torchft_plus.integrations.hf import checkpoint_folder

NAMES = ("model", "optimizer", "shards/0", "shards/1")


def write(folder, text):
    for name in NAMES:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def dies_at(operation, function):
    """Run ``function`` in a fork that exits before its Nth change to a folder. Return whether it did."""
    if (pid := os.fork()) == 0:
        count = itertools.count()
        changes = ("os.rename", "os.remove", "os.rmdir", "os.mkdir")
        sys.addaudithook(lambda event, _: event in changes and next(count) == operation and os._exit(1))
        try:
            function()
            os._exit(0)
        finally:
            os._exit(2)
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert status in (0, 1)
    return bool(status)


@pytest.mark.parametrize("exists", [False, True])
def test_an_interrupted_commit_mixes_no_versions_and_keeps_other_files(tmp_path, exists):
    outcomes = set()
    for operation in itertools.count():
        target = tmp_path / str(operation) / "latest"
        if exists:
            write(target, "old")
            (target / "log.txt").write_text("the user's")
        staging = Staging(target, "replica_0", "1")
        write(staging.path, "new")
        died = dies_at(operation, lambda staging=staging: staging.commit(staging.path))
        complete_update(target)
        outcomes.add(tuple({(target / name).read_text() for name in NAMES}) if target.exists() else ())
        assert not exists or (target / "log.txt").read_text() == "the user's"
        Staging(target, "replica_0", "2").sweep(1000)
        assert len(files_in(target.parent)) in (0, len(NAMES) + exists)
        if not died:
            break
    assert outcomes == {("old",) if exists else (), ("new",)}


def test_an_interrupted_removal_leaves_the_whole_checkpoint_or_nothing_under_its_name(tmp_path):
    for operation in itertools.count():
        old = tmp_path / str(operation) / "checkpoint-1"
        write(old, "old")
        staging = Staging(old.with_name("checkpoint-2"), "replica_0", "1")
        write(staging.target, "new")
        died = dies_at(operation, lambda staging=staging, old=old: staging.delete(old))
        assert len(files_in(old)) == len(NAMES) or not old.exists()
        if not died:
            break
    assert operation > len(NAMES) and list(old.parent.iterdir()) == [staging.target]


@pytest.mark.parametrize("has_links", [True, False])
def test_a_save_can_use_the_files_next_to_its_checkpoint(tmp_path, monkeypatch, has_links):
    def refuse_link(*_):
        raise PermissionError

    if not has_links:
        monkeypatch.setattr(os, "link", refuse_link)
    for name in ("read", "moved", "extended", "replaced meanwhile"):
        (tmp_path / name).write_text("old")
    staging = Staging(tmp_path / "checkpoint-1", "replica_0", "1")
    with standing_in(staging.path, tmp_path, "checkpoint-1"):
        (new := staging.path / "checkpoint-1").mkdir()
        (new / "read").write_text((staging.path / "read").read_text())
        (staging.path / "moved").rename(new / "moved")
        with (staging.path / "extended").open("a") as file:
            file.write(" and new")
        (staging.path / "logs").mkdir()
        (staging.path / "logs/created").write_text("new")
        (tmp_path / "replaced meanwhile").unlink()
        (tmp_path / "replaced meanwhile").write_text("new")
    staging.commit(new)
    assert {str(name): (tmp_path / name).read_text() for name in files_in(tmp_path)} == {
        **dict.fromkeys(("read", "checkpoint-1/read", "checkpoint-1/moved"), "old"),
        **dict.fromkeys(("logs/created", "replaced meanwhile"), "new"),
        "extended": "old and new",
    }


def test_another_groups_save_is_removed_only_once_it_is_abandoned(tmp_path):
    other, own = (Staging(tmp_path / "latest", name, "1") for name in ("replica_1", "replica_0"))
    write(other.path, "new")
    own.sweep(1000)
    assert leftovers(tmp_path) == [other.path]
    own.sweep(-1)
    assert leftovers(tmp_path) == []


@pytest.mark.parametrize(
    ("limit", "best", "deleted"),
    [
        (None, None, []),
        (1, None, [30, 20, 9]),
        (2, None, [20, 9]),
        (1, 20, [30, 9]),
        (3, 9, [20]),
        (2, 40, [20, 9]),
    ],
)
def test_pruning_spares_the_best_and_later_checkpoints(tmp_path, limit, best, deleted):
    for step in (9, 20, 30, 40, 50):
        (tmp_path / f"c{step}").mkdir()
    surplus = checkpoint_folder.surplus(tmp_path / "c40", "c", limit, best and tmp_path / f"c{best}")
    assert surplus == [tmp_path / f"c{step}" for step in deleted]


@pytest.mark.parametrize(
    "url", ["s3://bucket/run", Path("gs://bucket/run"), "file:///data", "zip::s3://bucket/run"]
)
def test_a_url_is_no_local_path(url):
    with pytest.raises(SettingsError, match="output_dir is the URL"):
        local_path(url, "output_dir")
    assert local_path("runs/12:30/a", "output_dir") == Path("runs/12:30/a")


@pytest.mark.parametrize("successor", ["replica_0", "replica_1"])
def test_the_preview_of_a_dead_writer_is_no_checkpoint_and_is_replaced(successor, tmp_path):
    target = tmp_path / "checkpoint-5"
    dead = Staging(target, "replica_0", "1")
    write(dead.path / target.name, "dead")
    preview = dead.previewed(dead.path / target.name)
    preview.__enter__()
    assert (target / "model").read_text() == "dead"
    assert checkpoint_folder.numbered(tmp_path, "checkpoint-") == {}

    staging = Staging(target, successor, "2")
    staging.sweep(1000)
    assert os.path.lexists(target) == target.exists()
    write(staging.path / target.name, "new")
    staging.commit(staging.path / target.name)
    preview.__exit__(None, None, None)
    assert not target.is_symlink() and {(target / name).read_text() for name in NAMES} == {"new"}
