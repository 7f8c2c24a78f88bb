"""An autosave folder that another run takes, that the groups do not share, or whose storage fails."""

import errno
import itertools
import json
import os
import subprocess
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from fsspec.core import url_to_fs
from support.checkpoint_jobs import lone_job, lone_manager, plain_weights, run_all, steps_in

from lighthouse.common import exit_status
from lighthouse.core.ids import COUNTER_BITS
from torchft_plus import GracefulExit, SettingsError, prepare
from torchft_plus.core.config import RunFile
from torchft_plus.core.config.options import DEFAULT_AUTOSAVE_VARIABLE, Options
from torchft_plus.core.config.run_file import Launch
from torchft_plus.core.manager.job.folders import claim_port, holders, owner
from torchft_plus.core.manager.job.saves.last_copy import LastCopy
from torchft_plus.core.manager.job.saves.storage_errors import StorageUnavailable
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.process import deadlines
from torchft_plus.scripting.autosave import autosave, removal, sharing
from torchft_plus.scripting.autosave.autosave import autosave_of
from torchft_plus.scripting.autosave.launcher import clean_up
from torchft_plus.scripting.autosave.left_behind import LeftBehind
from torchft_plus.scripting.checkpoints import folder_save
from torchft_plus.scripting.checkpoints.folder import RankFolder

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
OF_ANY_RESUME = ("resumed", "resumed_after_change")


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", str(tmp_path / "autosave"))
    return tmp_path / "autosave" / "torchft-plus-autosave"


@pytest.fixture
def endings(monkeypatch):
    """Give each Manager a launch id of its own. Return the statuses with which processes would have ended."""
    statuses = []
    tokens = itertools.count()
    monkeypatch.setattr(holders, "launch_id", lambda: f"launch{next(tokens):02}")
    monkeypatch.setattr(exit_status, "end_now", lambda message, status: statuses.append(status))
    monkeypatch.setattr(owner, "_POLL_S", 0.02)
    return statuses


@pytest.fixture
def silent(monkeypatch):
    """Every owner seems to be paused."""
    monkeypatch.setattr(owner, "_HEARTBEAT_EVERY_S", 1000)
    monkeypatch.setattr(deadlines, "SILENT_OWNER_S", 0.1)
    monkeypatch.setattr(claim_port, "answers", lambda holder: False)


def reports_of(job):
    """Return a list that receives the texts for the verdict, but for those that test_autosave_proof.py checks."""
    texts = []

    def on_event(kind, fields):
        if kind in ("not_saved", "warning") and fields.get("code") not in OF_ANY_RESUME:
            texts.append(fields["text"] + fields.get("reservation", ""))

    job_of(job.manager).events.listeners[:] = [on_event]
    return texts


def settle():
    for thread in threading.enumerate():
        # Another group's thread may still be starting, and cannot be joined then.
        if thread.name in ("storage-reader", "checkpoint-writer") and thread.is_alive():
            thread.join(100)


def autosave_step(job, step):
    """Train one step beyond ``step``, and wait for the autosave of ``step``."""
    job.train(step - 1)
    autosave_of(job.manager).hasten()
    job.train(step + 1)
    settle()


def train_until_ousted(job):
    with pytest.raises(GracefulExit) as left:
        autosave_step(job, 6)
        job.train(9)
    settle()
    assert left.value.code == exit_status.REFUSED


def finish(job):
    job.manager.shutdown()
    fields = {
        "folder": os.environ["TORCHFT_PLUS_AUTOSAVE"],
        "epoch": job.manager.last_commit().quorum_id >> COUNTER_BITS,
    }
    assert not clean_up_after(fields, has_succeeded=True)


def clean_up_after(fields, has_succeeded, differences=()):
    """Do what the launcher does at its end, after an ``autosaving`` event with these fields."""
    event = SimpleNamespace(fields=fields, text=fields.get, integer=fields.get)
    return clean_up(SimpleNamespace(fault_tolerance=Options()), [event], has_succeeded, differences)


def contents(folder):
    paths = (path for path in folder.rglob("*") if ".torchft_plus" not in path.parts)
    return {path: path.read_bytes() for path in paths if path.is_file()}


def test_a_second_launch_is_refused_before_it_trains(folder, endings, monkeypatch):
    monkeypatch.setattr(owner, "_HEARTBEAT_EVERY_S", 0.05)
    with lone_job() as first, lone_job() as second:
        autosave_step(first, 2)
        files = contents(folder)
        with pytest.raises(SettingsError, match=f"process {os.getpid()} on .* another folder"):
            second.train(1)
        assert contents(folder) == files
        autosave_step(first, 4)
    assert steps_in(folder) == [2, 4] and not endings
    assert not (folder / ".torchft_plus").exists()


def test_a_default_folder_has_no_claim(tmp_path, monkeypatch):
    monkeypatch.setenv(DEFAULT_AUTOSAVE_VARIABLE, str(tmp_path / "autosave"))
    with lone_job() as job:
        autosave_step(job, 2)
        assert steps_in(tmp_path / "autosave/torchft-plus-autosave") == [2]
        assert not list(tmp_path.rglob(".torchft_plus"))


def test_a_job_that_slurm_has_replaced_leaves_the_default_folder_alone(
    tmp_path, endings, silent, monkeypatch
):
    folder = tmp_path / "autosave/torchft-plus-autosave"
    monkeypatch.setenv(DEFAULT_AUTOSAVE_VARIABLE, str(folder.parent))
    monkeypatch.setenv("TORCHFT_PLUS_CHAIN", "chain")
    monkeypatch.setenv("TORCHFT_PLUS_SUCCESSION", "7.0")
    with lone_job() as first:
        autosave_step(first, 2)
        monkeypatch.setenv("TORCHFT_PLUS_SUCCESSION", "7.1")
        with lone_job() as second:
            second.manager.start_quorum()
            second.train(3)
            autosave_of(second.manager).note_checkpoint(tmp_path, second.manager.progress())
            settle()
            files = contents(folder)
            train_until_ousted(first)
            epoch = first.manager.last_commit().quorum_id >> COUNTER_BITS
            clean_up_after({"folder": str(folder.parent), "epoch": epoch}, has_succeeded=False)
            assert not endings and contents(folder) == files


def test_a_superseded_launch_stops_and_saves_only_beside_the_history(folder, endings, silent, monkeypatch):
    with lone_job() as first, lone_job() as second:
        reports = reports_of(first)
        autosave_step(first, 2)
        assert second.train(3) == plain_weights(3)
        settle()
        files = contents(folder)
        train_until_ousted(first)
        assert not endings
        finish(first)
        (beside,) = folder.glob(".torchft_plus/ousted-*")
        assert str(beside) in reports[-1]
        with monkeypatch.context() as patch:
            patch.setenv("TORCHFT_PLUS_AUTOSAVE", str(beside))
            with lone_job() as later:
                later.manager.start_quorum()
                assert later.manager.current_step() == first.manager.current_step() > 2
                assert later.train(9) == plain_weights(9)
        assert contents(folder) == files
        autosave_step(second, 4)
        assert steps_in(folder) == [2, 4]
        finish(second)
    assert not folder.exists()


def test_a_superseded_launch_does_not_succeed(folder, endings, silent, monkeypatch):
    removals = []
    monkeypatch.setattr(removal.Removal, "run_at_exit", lambda rank: removals.append(rank))
    with lone_job() as first, lone_job() as second:
        autosave_step(first, 2)
        second.manager.start_quorum()
        first.manager.shutdown()
        assert job_of(first.manager).parts.get(LastCopy).lost_claim and not removals


def test_a_finished_run_leaves_the_folder_to_one_that_has_come_since(folder, endings, monkeypatch):
    removals = []
    monkeypatch.setattr(removal.Removal, "run_at_exit", lambda rank: removals.append(rank))
    with lone_job() as first:
        autosave_step(first, 2)
    with lone_job() as second:
        second.train(3)
        settle()
        finish(first)
        removals[0].mark_and_remove()
        assert steps_in(folder) == [2] and not endings


@pytest.mark.parametrize("has_launcher", [False, True])
@pytest.mark.parametrize("scheme", ["", "memory://"])
def test_claims_do_not_keep_a_finished_folder(tmp_path, monkeypatch, scheme, has_launcher):
    removals = []
    monkeypatch.setattr(removal.Removal, "run_at_exit", lambda rank: removals.append(rank))
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", location := f"{scheme}{tmp_path}/saves")
    files, root = url_to_fs(location)
    with lone_job() as job:
        autosave_step(job, 2)
        for name in ("generation-1", "dead-replica_1.json"):
            files.pipe_file(f"{root}/torchft-plus-autosave/.torchft_plus/owner/{name}", b"")
    finish(job) if has_launcher else removals[0].mark_and_remove()
    assert not files.find(root)


@pytest.mark.parametrize("layout", [{"groups": 2}, {"ranks": 2}], ids=str)
def test_without_a_launcher_the_last_rank_to_succeed_removes_the_autosaves(folder, monkeypatch, layout):
    ranks = []
    monkeypatch.setattr(removal.Removal, "run_at_exit", lambda rank: ranks.append(rank))
    run_all(lambda job: autosave_step(job, 2), **layout)
    (folder.parent / "job.json").write_text("the script's")
    ranks[0].mark_and_remove()
    assert steps_in(folder) == [2]
    ranks[1].mark_and_remove()
    assert list(folder.parent.iterdir()) == [folder.parent / "job.json"]


def test_a_run_that_loses_its_claim_within_a_write_does_not_prune(folder, endings, monkeypatch):
    def save(*arguments, write=folder_save.save):
        write(*arguments)
        (folder / ".torchft_plus/owner/generation-2").touch()

    with lone_job() as job:
        autosave_step(job, 2)
        autosave_step(job, 4)
        monkeypatch.setattr(folder_save, "save", save)
        train_until_ousted(job)
    assert steps_in(folder) == [2, 4, 6] and not endings


def test_a_job_is_refused_if_another_has_saved_since_its_process_began(folder, endings, monkeypatch):
    with lone_job() as second:
        with lone_job() as first:
            autosave_step(first, 2)
        files = contents(folder)
        monkeypatch.setattr("sys.argv", ["another.py"])
        with pytest.raises(SettingsError, match="another job has saved"):
            second.train(1)
    assert contents(folder) == files


def test_the_states_of_two_jobs_in_one_process_are_never_mixed(folder, monkeypatch):
    with lone_job() as first, lone_job() as second:
        reports = reports_of(second)
        first.train(1)
        settle()
        with monkeypatch.context() as patch:  # The first job saves before the second has committed a step.
            patch.setattr("sys.argv", ["another.py"])
            second.manager.start_step()
        autosave_step(first, 2)
        files = contents(folder)
        second.manager.finish_step()
        autosave_step(second, 4)
        finish(second)
        assert contents(folder) == files and steps_in(folder) == [2]
        assert reports and all("another job has saved" in text for text in reports)


@pytest.mark.parametrize("scheme", ["", "memory://"])
def test_the_other_files_of_the_named_folder_are_neither_used_nor_touched(tmp_path, monkeypatch, scheme):
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", location := f"{scheme}{tmp_path}/saves[1]")
    files, root = url_to_fs(location)
    files.makedirs(f"{root}/step-1-1", exist_ok=True)
    names = ["job.json", "owner.json", "suspect.json", "marker-1", "step-1-1/rank-0.safetensors"]
    for name in names:
        files.pipe_file(f"{root}/{name}", b"{}")
    with lone_job() as job:
        for step in (2, 4, 6):
            autosave_step(job, step)
        assert len([path for path in files.find(root) if path.endswith(".safetensors")]) == 3
        finish(job)
    assert {path: files.cat_file(path) for path in files.find(root)} == {
        f"{root}/{name}": b"{}" for name in names
    }


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("job.json", None, "no job.json"),
        ("owner.json", '{"format": 2}', "format version 2"),
        ("suspect.json", "[", "may be bad"),
    ],
)
def test_a_folder_that_cannot_be_understood_is_refused(folder, name, text, message):
    with lone_job() as job:
        autosave_step(job, 2)
    (folder / name).unlink() if text is None else (folder / name).write_text(text)
    with pytest.raises(SettingsError, match=message), lone_job() as job:
        job.train(1)


@pytest.mark.parametrize(
    ("checkpoint_step", "exists", "stays"), [(2, True, False), (1, True, True), (2, False, True)]
)
def test_an_unfinished_run_leaves_its_default_autosave_only_as_the_newest_state(
    folder, tmp_path, checkpoint_step, exists, stays
):
    with lone_job() as job:
        autosave_step(job, 2)
        progress = job.manager.progress() | {"step": checkpoint_step}
        autosave_of(job.manager).note_checkpoint(tmp_path if exists else tmp_path / "pruned", progress)
    fields = {"folder": str(folder.parent), "named": False, "epoch": progress["quorum_id"] >> COUNTER_BITS}
    clean_up_after(fields, has_succeeded=False)
    assert bool(list(folder.glob("step-*"))) == stays and (folder / "job.json").exists()


def test_only_the_same_command_with_the_same_script_finds_the_default_autosave(folder, tmp_path):
    def left_behind(*words, **environment):
        launch = Launch(command=("python", str(script), *words), patch_trainers=True)
        return LeftBehind(replace(RunFile.from_document(Path(), {}), launch=launch), environment)

    (script := tmp_path / "train.py").write_text("first")
    assert not left_behind().remember(str(folder.parent)) and not left_behind().find()
    with lone_job() as job:
        autosave_step(job, 2)
    assert left_behind().remember(str(folder.parent))
    assert left_behind().find() == str(folder.parent) and not left_behind("--lr=2").find()
    assert not left_behind(SEED="2").find() and not left_behind(SLURM_ARRAY_TASK_ID="2").find()
    assert left_behind(SLURM_JOB_ID="8", PYTHONHASHSEED="1").find() == str(folder.parent)
    script.write_text("second")
    assert not left_behind().find()
    script.write_text("first")
    finish(job)
    assert not left_behind().find()


@pytest.mark.parametrize("is_by_user", [False, True])
def test_incomplete_states_go_only_into_a_folder_that_the_user_has_named(folder, monkeypatch, is_by_user):
    run, environment = LeftBehind(RunFile.from_document(Path(), {}), {}).continuing(str(folder.parent))
    for name, text in (run.settings_variables | ({} if is_by_user else environment)).items():
        if "AUTOSAVE" in name:
            monkeypatch.setenv(name, text)
    with lone_job() as job:
        autosave_of(job.manager).write_no_states("they would be incomplete")
        autosave_step(job, 2)
    assert bool(list(folder.glob("step-*"))) == is_by_user


def test_a_finished_job_of_the_earlier_layout_keeps_its_states_and_starts_over(folder):
    with lone_job() as job:
        autosave_step(job, 2)
    record = json.loads((folder / "job.json").read_text())
    del record["identity"]["options"]
    (folder / "job.json").write_text(json.dumps(record))
    for path in list(folder.iterdir()):
        path.rename(folder.parent / path.name)
    for first_step in (2, 4):
        with lone_job() as job:
            events = {}
            job_of(job.manager).events.listeners.append(events.__setitem__)
            job.manager.start_quorum()
            assert job.manager.current_step() == first_step
            autosave_step(job, first_step + 2)
    clean_up_after(events["autosaving"], has_succeeded=True)
    assert steps_in(folder.parent) == [2] and len(os.listdir(folder.parent)) == 1


def test_a_dead_owner_whose_clock_was_ahead_does_not_block_the_folder(folder):
    with lone_job() as job:
        autosave_step(job, 2)
    written = json.loads((folder / "owner.json").read_text())
    of_release = {"lighthouse": "127.0.0.1:1", "job_id": "default", "epoch": 2 * written["epoch"]}
    (folder / "owner.json").write_text(json.dumps(written | of_release))
    with lone_job() as job:
        autosave_step(job, 4)
    assert steps_in(folder) == [2, 4]
    finish(job)
    assert not folder.exists()


@pytest.mark.parametrize("starts_first", [True, False])
def test_a_loop_that_may_have_chosen_its_batch_before_the_load_is_told_so(folder, starts_first):
    with lone_job() as job:
        autosave_step(job, 2)
    with lone_job() as job:
        reports = reports_of(job)
        if starts_first:
            job.manager.start_quorum()
        assert (job.train(4) == plain_weights(4)) == starts_first
    assert ["call manager.start_quorum()" in text for text in reports] == [True] * (not starts_first)
    assert all("may have had the batch of an earlier one" in text for text in reports)


@pytest.mark.parametrize("is_shared", [True, False])
def test_a_group_that_does_not_see_the_writers_folder_warns(folder, monkeypatch, is_shared):
    def own_disk(location, rank):
        return RankFolder(f"{location} {threading.current_thread().name}", rank)

    def script(job):
        reports = reports_of(job)
        for step in range(1, 7):
            job.train(step)
            settle()
        return reports

    monkeypatch.setattr(sharing, "AUTOSAVE_MARKER_S", 0.1)
    if not is_shared:
        monkeypatch.setattr(autosave, "RankFolder", own_disk)
    results = run_all(script, groups=2)
    assert all(isinstance(texts, list) for texts in results), results
    # The groups of this job do read the same data.
    reports = [text for texts in results for text in texts if "identical gradients" not in text]
    assert len(reports) == (not is_shared) and all("does not see what replica_" in text for text in reports)
    assert len(list(folder.parents[1].glob("autosave*/*/marker-*"))) == 1


@pytest.fixture
def small_disk(folder):
    folder.mkdir(parents=True)
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "autosave", folder], check=False).returncode:
        pytest.skip("no file system can be mounted here")
    yield folder
    subprocess.run(["umount", "-l", folder], check=True)


@pytest.mark.slow
def test_a_full_disk_costs_only_the_autosaves_that_do_not_fit(small_disk):
    with lone_job() as job:
        reports = reports_of(job)
        autosave_step(job, 2)
        with pytest.raises(OSError, match=str(errno.ENOSPC)):
            (small_disk / "filler").write_bytes(bytes(1 << 20))
        files = contents(small_disk)
        autosave_step(job, 4)
        assert job.train(6) == plain_weights(6)
    assert len(reports) == 1 and "No space left on device" in reports[0]
    assert contents(small_disk) == files
    with lone_job() as job:
        job.manager.start_quorum()
        assert job.manager.current_step() == 2
        job.train(3)
        settle()
        (small_disk / "filler").unlink()
        autosave_step(job, 4)
        assert job.train(6) == plain_weights(6)
    assert steps_in(small_disk) == [2, 4]


@pytest.mark.long
def test_training_outlives_its_object_store_but_does_not_start_without_it(bucket, monkeypatch):
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", f"{bucket.url}/run")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    with lone_job() as job:
        autosave_step(job, 2)
    with lone_job() as job:
        reports = reports_of(job)
        job.manager.start_quorum()
        assert job.manager.current_step() == 2
        job.train(3)
        settle()
        bucket.stop_server()
        autosave_step(job, 4)
        assert job.train(6) == plain_weights(6)
    assert len(reports) == 1 and "a checkpoint could not be written" in reports[0]
    monkeypatch.setattr(deadlines, "STORAGE_ERRORS_S", 0)
    with pytest.raises(StorageUnavailable, match=r"the autosave folder .* cannot be read"), lone_job():
        pass


class Levels(torch.utils.data.Dataset):
    def __init__(self):
        self.level = 0
        self.reads = 0

    def __len__(self):
        return 20

    def __getitem__(self, index):
        self.reads += 1
        return torch.tensor([100.0 * self.level + index])


def train_levels(steps, as_function, change):
    """Call ``change`` after step 2, and autosave the last step but one. Return the samples and the reports."""
    data = Levels()
    seen = []
    with lone_manager() as manager:
        manager.events.emit = emit = mock.Mock(wraps=manager.events.emit)
        plain = torch.utils.data.DataLoader(data)
        given = (lambda *_: plain) if as_function else plain
        model, loader = prepare(manager, torch.nn.Linear(1, 1), given, batch="constant", virtual_groups=1)
        for step in loader.steps(steps):
            if step.number == steps - 2:
                autosave_of(manager).hasten()
            for batch in step:
                model(batch).sum().backward()
            seen.append(int(batch))
            if manager.current_step() == 2:
                change(data)
        settle()
    return seen, "".join(call.kwargs["text"] for call in emit.mock_calls if call.kwargs.get("reservation"))


@pytest.mark.each_row_once
@pytest.mark.parametrize("as_function", [False, True])
@pytest.mark.parametrize(
    ("values", "level", "report"),
    [
        ({}, 0, ""),
        ({"level": 1}, 100, "came with its state"),
        ({"level": 1, "table": [1]}, 0, "cannot be restored"),
    ],
)
def test_an_autosave_restores_or_reports_the_changes_to_a_dataset(
    values, level, report, as_function, folder, monkeypatch
):
    def change(data):
        vars(data).update(values)

    train_levels(3, as_function, change)
    if report == "cannot be restored":
        with pytest.raises(SettingsError, match="the next batch has other data"):
            train_levels(5, as_function, change)
        monkeypatch.setenv("TORCHFT_PLUS_ACCEPT_DIFFERENCES", "data_not_repeatable")
    seen, reports = train_levels(5, as_function, change)
    assert seen == [level + 2, level + 3, level + 4]
    assert report in reports and ("(Levels)" in reports) == bool(report)
    assert train_levels(6, as_function, change)[0] == [level + 4, level + 5]
