"""Two launches of a script, in one process, that use the same folder."""

import errno
import os
import threading
from unittest import mock

import pytest
from support.checkpoint_jobs import lone_job, plain_weights, run_all, steps_in

from lighthouse.common import exit_status
from torchft_plus import GracefulExit
from torchft_plus.core.manager.job.folders import holders, owner
from torchft_plus.core.process import deadlines, exit_report
from torchft_plus.scripting.checkpoints import folder_save

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")


@pytest.fixture(autouse=True)
def endings(monkeypatch):
    """Give each Manager a launch id of its own. Return the statuses and messages with which processes would have ended."""
    ended = []
    tokens = iter(range(100))
    monkeypatch.setattr(holders, "launch_id", lambda: f"launch{next(tokens):02}")
    monkeypatch.setattr(exit_status, "end_now", lambda message, status: ended.append((status, message)))
    monkeypatch.setattr(owner, "_HEARTBEAT_EVERY_S", 0.05)
    monkeypatch.setattr(owner, "_POLL_S", 0.02)
    return ended


@pytest.fixture
def causes(monkeypatch):
    """Return the causes that the launcher would have been told."""
    told = []
    monkeypatch.setattr(exit_report, "emit", lambda kind, **fields: told.append(fields.get("cause")))
    return told


def owner_threads():
    return {thread for thread in threading.enumerate() if thread.name == "folder-owner"}


def ousted_steps(folder):
    return [step for place in folder.glob(".torchft_plus/ousted-*") for step in steps_in(place)]


def test_a_second_launch_that_only_saves_stops_then_and_saves_beside_the_history(tmp_path, endings, causes):
    with lone_job() as first, lone_job() as second:
        first.train(2, tmp_path)
        with pytest.raises(GracefulExit) as left:
            second.train(9, tmp_path, every=3, keep=1)
        second.manager.shutdown(wait=False)
        first.train(4, tmp_path)
    assert steps_in(tmp_path) == [2, 4] and ousted_steps(tmp_path) == [3]
    assert causes == ["folder_in_use"] and left.value.code == 2 and not endings


def test_a_reader_and_a_launch_whose_files_cannot_collide_are_not_affected(tmp_path, endings):
    with lone_job() as first, lone_job() as reader, lone_job() as other:
        first.train(2, tmp_path)
        assert reader.manager.load_checkpoint(tmp_path, read_only=True)
        assert reader.train(4, tmp_path / "evaluation") == plain_weights(4)
        other.train(3, tmp_path, every=3, keep=None)
    assert steps_in(tmp_path) == [2, 3] and not endings


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("background", [False, True])
def test_the_groups_of_a_launch_share_the_folder_and_leave_no_claim(tmp_path, endings, background):
    results = run_all(lambda job: job.train(6, tmp_path, background=background), groups=2)
    assert results == [plain_weights(6)] * 2 and not endings
    assert steps_in(tmp_path) == [4, 6] and not list(tmp_path.glob(".torchft_plus/owner/*"))


def test_a_launch_that_is_superseded_within_a_save_does_not_prune(tmp_path, endings, causes, monkeypatch):
    def save_and_lose(*arguments, save=folder_save.save):
        save(*arguments)
        (tmp_path / ".torchft_plus" / "owner" / "generation-2").touch()

    with lone_job() as job:
        job.train(2, tmp_path, keep=1)
        monkeypatch.setattr(folder_save, "save", save_and_lose)
        with pytest.raises(GracefulExit) as left:
            job.train(9, tmp_path, keep=1)
    assert (
        steps_in(tmp_path) == [2, 4]
        and causes == ["folder_taken_over"]
        and left.value.code == 2
        and not endings
    )
    (beside,) = tmp_path.glob(".torchft_plus/ousted-*")
    with lone_job() as later:
        assert (
            later.manager.load_checkpoint(beside)
            and later.manager.current_step() == job.manager.current_step()
        )
        assert later.train(6) == plain_weights(6)


def test_a_dead_owner_on_another_host_needs_no_person(tmp_path, endings, monkeypatch):
    with lone_job() as job:
        job.train(2, tmp_path)
        (claim,) = tmp_path.glob(".torchft_plus/owner/*.json")
        text = claim.read_text()
    claim.parent.mkdir(parents=True)
    claim.write_text(text)
    monkeypatch.setattr(deadlines, "SILENT_OWNER_S", 0.2)
    with lone_job() as job:
        job.manager.load_checkpoint(tmp_path)
        job.train(4, tmp_path, keep=1)
    assert steps_in(tmp_path) == [4] and not endings


def test_a_finished_job_removes_the_claims_of_its_dead_groups(tmp_path):
    with lone_job() as job:
        job.train(2, tmp_path)
        (claim,) = tmp_path.glob(".torchft_plus/owner/*.json")
        claim.with_name(claim.name.replace("replica_0", "replica_1")).write_text(
            claim.read_text().replace("replica_0", "replica_1")
        )
    assert not (tmp_path / ".torchft_plus").exists()


def test_a_new_folder_for_each_save_costs_one_thread_and_a_save_after_shutdown_none(tmp_path):
    before = owner_threads()
    with lone_job() as job:
        for step in range(1, 6):
            job.train(step, tmp_path / f"epoch-{step}", every=1)
        assert len(owner_threads() - before) == 1
    job.manager.save_checkpoint(tmp_path / "final")
    assert not owner_threads() - before and not list(tmp_path.glob("*/.torchft_plus"))


def test_a_second_launch_that_resumes_ends_before_its_first_step(tmp_path, endings, monkeypatch):
    with lone_job() as first, lone_job() as second:
        first.train(2, tmp_path)
        second.manager.load_checkpoint(tmp_path)
        monkeypatch.setattr(
            exit_status, "end_now", lambda _, status: endings.append((status, second.manager.last_outcome))
        )
        second.train(3)
    assert endings == [(2, None)]


def test_a_job_that_takes_no_step_or_only_reads_claims_nothing(tmp_path, endings):
    with lone_job() as first, lone_job() as evaluation, lone_job() as branch:
        first.train(2, tmp_path)
        assert evaluation.manager.load_checkpoint(tmp_path)
        assert branch.manager.load_checkpoint(tmp_path, read_only=True)
        branch.train(3)
        assert len(list(tmp_path.glob(".torchft_plus/owner/*.json"))) == 1
    assert not endings


@pytest.mark.parametrize("sign", ["the folder is not writable", "it has asked to save elsewhere"])
def test_a_job_that_will_not_save_where_it_loads_claims_nothing(tmp_path, endings, monkeypatch, sign):
    with lone_job() as first, lone_job() as branch:
        first.train(2, tmp_path)
        assert branch.manager.load_checkpoint(tmp_path)
        if sign == "the folder is not writable":  # Root may write anywhere.
            monkeypatch.setattr(os, "access", lambda path, mode: path != str(tmp_path))
        else:
            branch.manager.save_checkpoint(tmp_path / "branch")
        assert branch.train(3) == plain_weights(3)
    assert not endings


def test_a_branch_leaves_the_folder_to_its_run_once_it_has_saved_elsewhere(tmp_path, endings):
    with lone_job() as first:
        first.train(2, tmp_path / "a")
    with lone_job() as branch, lone_job() as resumed:
        assert branch.manager.load_checkpoint(tmp_path / "a")
        branch.train(3)
        assert list(tmp_path.glob("a/.torchft_plus/owner/*.json"))
        branch.train(4, tmp_path / "b")
        assert resumed.manager.load_checkpoint(tmp_path / "a")
        assert resumed.train(6, tmp_path / "a") == branch.train(6, tmp_path / "b") == plain_weights(6)
    assert steps_in(tmp_path / "a") == steps_in(tmp_path / "b") == [4, 6] and not endings


def test_by_default_no_checkpoint_is_removed(tmp_path):
    with lone_job() as job:
        for step in range(1, 5):
            job.train(step)
            job.manager.save_checkpoint(tmp_path)
    assert steps_in(tmp_path) == [1, 2, 3, 4]


def test_a_second_launch_spares_what_the_first_has_saved_before_it_ended(tmp_path, endings, caplog):
    with lone_job() as first, lone_job() as second:
        first.train(2, tmp_path, keep=1)
        second.manager.load_checkpoint(tmp_path)
        first.train(8, tmp_path, keep=1)
        first.manager.shutdown()
        with mock.patch.object(folder_save, "save", side_effect=OSError(errno.ENOSPC, "full")):
            second.train(4, tmp_path, keep=1)
        assert not (tmp_path / ".torchft_plus" / "history.json").exists()  # Step 8 is the only checkpoint.
        second.train(6, tmp_path, keep=1)
    assert steps_in(tmp_path) == [6, 8] and not endings
    assert caplog.text.count("1 discarded checkpoint") == 1
