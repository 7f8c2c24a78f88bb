"""A script that goes back to an older checkpoint of its folder."""

import errno
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest import mock

import pytest
from support.checkpoint_jobs import Job, lone_job, lone_manager, manager_of, plain_weights, run_all, steps_in
from torch.utils.data import DataLoader

from lighthouse.core import ids
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import prepare
from torchft_plus.core.manager.job.saves.storage import LocalStorage

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    folder = tmp_path_factory.mktemp("original")
    for steps in (2, 6):
        with lone_job() as job:
            job.manager.load_checkpoint(folder)
            job.train(steps, folder, keep=None)
    return folder


@pytest.fixture
def saved(original, tmp_path):
    """A folder with the checkpoint of step 2, and those of steps 4 and 6 from a second launch."""
    return shutil.copytree(original, tmp_path / "saved")


def named(folder, step):
    (path,) = folder.glob(f"step-{step}-*")
    return path


def launch(source, steps, folder=None, **options):
    """Return the step from which the job has resumed."""
    with lone_job() as job:
        job.manager.load_checkpoint(source)
        first = job.manager.current_step()
        assert job.train(steps, folder, **options) == plain_weights(max(steps, first))
    return first


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("is_clock_behind", [False, True])
def test_discarded_checkpoints_are_neither_resumed_nor_counted_nor_pruned(
    saved, monkeypatch, caplog, is_clock_behind
):
    if is_clock_behind:
        monkeypatch.setattr(ids, "epoch_of", lambda _: 1)
    launch(named(saved, 2), 3, saved, every=3)
    assert caplog.text.count("2 discarded checkpoint") == 1
    caplog.clear()
    assert launch(saved, 9, saved, every=1) == 3
    assert caplog.text.count("2 discarded checkpoint") == 1
    assert steps_in(saved) == [4, 6, 8, 9]


def test_a_rollback_whose_first_save_fails_resumes_from_the_named_checkpoint(saved):
    with mock.patch.object(LocalStorage, "stage", side_effect=OSError(errno.ENOSPC, "full")):
        launch(named(saved, 2), 4, saved, every=3)
    assert launch(saved, 0) == 2


def test_a_discarded_checkpoint_can_be_continued_after_all(saved):
    launch(named(saved, 2), 3, saved, every=3)
    launch(named(saved, 6), 7, saved, every=7, keep=1)
    assert steps_in(saved) == [3, 6, 7]
    assert launch(saved, 0) == 7


@pytest.mark.parametrize("saves_elsewhere", [False, True])
def test_a_branch_leaves_the_folder_of_its_checkpoint_alone(saved, tmp_path, saves_elsewhere):
    before = sorted(saved.rglob("*"))
    launch(named(saved, 2), 4, tmp_path / "branch" if saves_elsewhere else None)
    assert sorted(saved.rglob("*")) == before
    assert launch(saved, 0) == 6


def test_a_damaged_history_is_refused_with_its_remedy(saved):
    launch(named(saved, 2), 3, saved, every=3)
    (saved / ".torchft_plus" / "history.json").write_text("{")
    with pytest.raises(OSError, match="remove that file"):
        launch(saved, 0)


@pytest.mark.slow
@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("layout", [{"groups": 2}, {"ranks": 2}], ids=str)
def test_all_groups_and_ranks_go_back_together(tmp_path, layout):
    def go_back(job):
        job.manager.load_checkpoint(named(tmp_path, 2))
        return job.train(9, tmp_path, every=3, keep=1, every_group=True, background=True)

    run_all(lambda job: job.train(4, tmp_path), **layout)
    assert run_all(go_back, **layout) == [plain_weights(9)] * 2
    assert steps_in(tmp_path) == [2, 4, 9]


@contextmanager
def closing_manager(lighthouse, group):
    manager = manager_of(lighthouse, group)
    try:
        yield manager
    finally:
        manager.shutdown(wait=False)


@pytest.mark.long
def test_a_group_that_joins_late_records_the_rollback_if_it_saves_first(tmp_path, monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")

    def job_with_loader(manager):
        job = Job(manager)
        prepare(manager, DataLoader(range(100)), batch="elastic")
        return job

    with lone_manager() as manager:
        job_with_loader(manager).train(6, tmp_path, keep=None)
    with (
        LighthouseServer(bind="127.0.0.1:0", expected_replicas=1) as lighthouse,
        ThreadPoolExecutor() as pool,
    ):
        has_joined = threading.Event()

        def join_and_save():
            with closing_manager(lighthouse, 1) as manager:
                job = job_with_loader(manager)
                manager.load_checkpoint(named(tmp_path, 2))
                while manager.last_outcome is None or manager.last_outcome.catching_up:
                    job.train(manager.current_step() + 1)
                manager.save_checkpoint(tmp_path, keep=1, every_group=True)
                has_joined.set()
                return manager.current_step()

        with closing_manager(lighthouse, 0) as manager:
            job = job_with_loader(manager)
            manager.load_checkpoint(named(tmp_path, 2))
            job.train(20)
            late = pool.submit(join_and_save)
            while not (has_joined.is_set() or late.done()):
                job.train(manager.current_step() + 1)
        step = late.result(60)
    assert steps_in(tmp_path) == [2, 4, 6, step]
