"""The state that a plain script saves on leaving continues its own job, and no other."""

import re
import shutil
import signal
import sys
from contextlib import contextmanager

import pytest
from support.checkpoint_jobs import Job, lone_job, plain_weights, run_all, steps_in, weights_of

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import GracefulExit, Manager, ProcessGroupGloo
from torchft_plus.core.process.command import Command

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")


@pytest.fixture(autouse=True)
def command(monkeypatch):
    def use(text):
        monkeypatch.setattr(sys, "argv", text.split())

    use("train.py --seed 1")
    return use


def leave(job):
    """Train past the last checkpoint until a signal ends the job. Return its step."""
    job.train(job.manager.current_step() + 1)
    job.manager._on_sigterm(signal.SIGTERM, None)
    with pytest.raises(GracefulExit):
        job.train(10_000)
    return job.manager.current_step()


def loaded_step(folder):
    with lone_job() as job:
        job.manager.load_checkpoint(folder)
        return job.manager.current_step()


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_script_resumes_from_its_last_step_and_its_next_checkpoint_removes_that(tmp_path, command, ranks):
    def first(job):
        job.manager.load_checkpoint(tmp_path)
        job.train(2, tmp_path)
        return leave(job)

    def second(job):
        job.manager.load_checkpoint(tmp_path)
        return job.manager.current_step(), job.train(left + 2, tmp_path)

    left = run_all(first, ranks=ranks)[0]
    assert steps_in(tmp_path) == [2]
    command("train.py --seed 1 --steps 500")
    assert run_all(second, ranks=ranks) == [(left, plain_weights(left + 2))] * ranks
    assert not list(tmp_path.glob(".*"))


def test_the_best_model_stays_the_newest_checkpoint_for_other_commands(tmp_path, command):
    with lone_job() as job:
        job.train(2, tmp_path, keep=1)
        left = leave(job)
    expected = {"serve.py --seed 1": 2, "train.py --seed 1 --eval": 2, "train.py --resume --seed 1": left}
    for text, step in (expected | {"train.py --seed=1": left}).items():
        command(text)
        assert loaded_step(tmp_path) == step, text
    (save,) = tmp_path.glob(".torchft_plus/left-*")
    save.rename(
        f"{str(save).rpartition('-')[0]}-1d6b22ac0e4f"
    )  # Release 0.5.0 has this name for the last command.
    assert loaded_step(tmp_path) == left


def test_another_script_loads_the_save_if_the_folder_has_no_checkpoint(tmp_path, command):
    with lone_job() as job:
        job.manager.load_checkpoint(tmp_path)
        left = leave(job)
    command("export.py")
    assert loaded_step(tmp_path) == left


def test_another_script_is_told_where_the_newer_state_is(tmp_path, command, caplog):
    with lone_job() as job:
        job.manager.load_checkpoint(tmp_path)
        job.train(2, tmp_path)
        left = leave(job)
    command("export.py")
    assert loaded_step(tmp_path) == 2
    (folder,) = re.findall(rf"has left step {left}.* pass (\S+) to load_checkpoint", caplog.text)
    with lone_job() as job:
        job.manager.load_checkpoint(folder)
        assert weights_of(job.net) == plain_weights(left)

    with lone_job() as job:
        job.manager.load_checkpoint(tmp_path)
        job.train(left + 2, tmp_path, every=1)
    caplog.clear()
    assert loaded_step(tmp_path) == left + 2 and "has left" not in caplog.text


def test_the_next_experiment_branches_from_the_same_checkpoint(tmp_path, command):
    with lone_job() as job:
        job.train(2, tmp_path / "base")
    with lone_job() as job:
        job.manager.load_checkpoint(tmp_path / "base")
        job.train(4, tmp_path / "branch")
        left = leave(job)
    assert loaded_step(tmp_path / "base") == left
    command("train.py --seed 2")
    assert loaded_step(tmp_path / "base") == 2


def test_short_launches_advance_although_they_save_only_elsewhere(tmp_path, command):
    left = 0
    for launch in range(3):
        command(f"train.py --name {launch}")
        with lone_job() as job:
            job.manager.load_checkpoint(tmp_path / "checkpoints")
            assert job.manager.current_step() == left
            job.train(left + 1, tmp_path / "best", every=1)
            assert not left or list(tmp_path.glob("checkpoints/.*/*/step-*/*"))
            left = leave(job)


def test_removing_the_checkpoints_starts_the_job_over(tmp_path):
    with lone_job() as job:
        job.manager.load_checkpoint(tmp_path)
        job.train(2, tmp_path)
        leave(job)
    shutil.rmtree(next(tmp_path.glob("step-*")))
    assert loaded_step(tmp_path) == 0


@pytest.mark.parametrize("added", ["--resume", "--resume out/a", "--resume_from=out/a", "train.resume=true"])
def test_asking_to_resume_does_not_make_another_command(added):
    words = ["resume.py", "--data", "texts/resumes", "--seed", "1"]
    assert Command([*words[:3], *added.split(), *words[3:]]).without_resume_options().texts == words


def test_a_save_calls_the_overrides_of_a_subclass(tmp_path):
    calls = []

    class Uploading(Manager):
        def disk_saved(self, head):
            calls.append(steps_in(tmp_path))
            super().disk_saved(head)

        @contextmanager
        def busy(self, activity):
            calls.append(activity)
            with super().busy(activity):
                yield

    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        place = {"lighthouse_addr": lighthouse.address(), "replica_id": "replica_0", "handle_sigterm": False}
        manager = Uploading(ProcessGroupGloo(), rank=0, world_size=1, **place)
        Job(manager).train(3, tmp_path)
        manager.shutdown()
    assert calls == ["saving", [2]]


def test_a_second_launch_that_is_stopped_does_not_displace_the_further_run(tmp_path, caplog):
    with lone_job() as first, lone_job() as second:
        first.train(2, tmp_path)
        second.manager.load_checkpoint(tmp_path)
        first.train(40, tmp_path, every=40)
        leave(second)
    assert loaded_step(tmp_path) == 40
    assert "another launch has saved a later step" in caplog.text
