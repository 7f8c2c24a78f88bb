"""A script's last commit is saved when an exception may destroy its only copy, and at no other exception."""

import subprocess
import sys
import threading

import pytest
import torch
from support.checkpoint_jobs import lone_job, loss_of, manager_of, plain_weights, run_all
from support.small_loops import net

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import ConstantBatch, prepare
from torchft_plus.core.manager.job.saves.last_copy import has_other_holder, may_end_all_holders

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")


def left_steps(folder):
    return sorted(int(path.name.split("-")[1]) for path in folder.glob(".torchft_plus/left-*/step-*"))


def fail_in_forward(job):
    job.optimizer.zero_grad()
    loss_of(job.model, 3)
    raise TypeError("a bad row")


def fail_after_scheduler(job):
    raise TypeError("a bad evaluation")


def fail_before_scheduler(job):
    job.optimizer.zero_grad()
    loss_of(job.model, 3).backward()
    job.optimizer.step()
    raise TypeError("a bad log")


def fail_before_update(job):
    job.optimizer.zero_grad()
    loss_of(job.model, 3).backward()
    raise TypeError("a bad clipping")


@pytest.mark.parametrize(
    ("fail", "saved"),
    [
        (fail_in_forward, [3]),
        (fail_after_scheduler, [3]),
        (fail_before_scheduler, []),
        (fail_before_update, []),
    ],
)
def test_the_only_group_saves_unless_the_exception_has_cut_an_update_short(tmp_path, fail, saved):
    with pytest.raises(TypeError), lone_job() as job:
        job.manager.load_checkpoint(tmp_path)
        job.train(3)
        fail(job)
    assert left_steps(tmp_path) == saved
    with lone_job() as job:
        assert job.manager.load_checkpoint(tmp_path) == bool(saved)
        assert job.train(5) == plain_weights(5)


@pytest.mark.parametrize("batch", ["constant", "elastic"])
def test_a_loader_that_raises_saves_a_state_that_callables_hide(tmp_path, monkeypatch, batch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")

    class Rows(torch.utils.data.Dataset):
        def __len__(self):
            return 16

        def __getitem__(self, index):
            return torch.ones(4) * (None if index == 6 else index)

    with pytest.raises(TypeError), lone_job() as job:
        job.manager.register_state_dict_fn("own", lambda _: None, dict)
        loader = prepare(job.manager, torch.utils.data.DataLoader(Rows(), batch_size=2), batch=batch)
        job.manager.load_checkpoint(tmp_path)
        for step in loader.steps():
            job.optimizer.zero_grad()
            for rows in step:
                job.model(rows).square().mean().backward()
            job.optimizer.step()
    assert left_steps(tmp_path) == [job.manager.current_step()] == [3]


@pytest.mark.parametrize(
    ("groups", "ranks", "failing", "saves"),
    [(2, 1, {"0.0"}, 0), (2, 1, {"0.0", "1.0"}, 1), (1, 2, {"0.0", "0.1"}, 1)],
)
def test_only_the_last_holder_saves(tmp_path, caplog, groups, ranks, failing, saves):
    def script(job):
        job.manager.load_checkpoint(tmp_path)
        job.train(3)
        return fail_in_forward(job) if threading.current_thread().name in failing else job.train(5)

    results = run_all(script, groups, ranks)
    assert sum(isinstance(result, TypeError) for result in results) == len(failing)
    assert left_steps(tmp_path) == [3] * saves
    assert caplog.text.count("is saved, because") == saves * ranks


@pytest.mark.parametrize(
    ("ending", "saved"), [(TypeError, [2]), (KeyboardInterrupt, [])], ids=["raises", "is killed"]
)
def test_the_last_holder_saves_before_it_takes_over_only_if_that_work_has_raised(tmp_path, ending, saved):
    found = []

    def run(group):
        manager = manager_of(lighthouse, group)
        model = net()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        manager.state.register_module("model", model)
        manager.state.register_optimizer("optimizer", optimizer)

        def load(virtual_group, position):
            if position == 2 and group == 0:
                raise ending
            if position == 2:
                found.append(left_steps(tmp_path))
            return position

        def backward(position, divisor):
            (loss := loss_of(model, position) / divisor).backward()
            return loss

        batch = ConstantBatch(manager, model, 2, load=load, count=len, backward=backward)
        manager.load_checkpoint(tmp_path)
        try:
            while manager.current_step() < 3:
                plan = manager.start_step()
                optimizer.zero_grad()
                if batch.run(plan).applied:
                    manager.record_or_step([optimizer], optimizer.step)
        except ending:
            manager.shutdown()
        manager.shutdown()

    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=2) as lighthouse:
        threads = [threading.Thread(target=run, args=(group,)) for group in range(2)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(100)
    assert found == [[], saved]
    assert not left_steps(tmp_path), "the run has finished"


def test_a_branch_saves_in_its_own_folder(tmp_path):
    with lone_job() as job:
        job.train(2, tmp_path / "base")
    with pytest.raises(TypeError), lone_job() as job:
        assert not job.manager.load_checkpoint(tmp_path / "own")
        assert job.manager.load_checkpoint(tmp_path / "base", read_only=True)
        job.train(3)
        fail_in_forward(job)
    assert (left_steps(tmp_path / "base"), left_steps(tmp_path / "own")) == ([], [3])
    with lone_job() as job:
        assert job.manager.load_checkpoint(tmp_path / "own") and job.train(5) == plain_weights(5)


def test_the_counts_that_decide():
    assert [may_end_all_holders(8, holders) for holders in (1, 2, 3, 7)] == [True, True, False, False]
    assert may_end_all_holders(1, 1)
    assert has_other_holder(live_others=1, members=2, contributors=2)
    assert not has_other_holder(live_others=1, members=2, contributors=1), "the other is a joiner"
    assert not has_other_holder(live_others=0, members=3, contributors=3)


@pytest.mark.long
def test_a_script_without_shutdown_saves_when_its_process_ends(tmp_path):
    script = (
        "import sys; from support.checkpoint_jobs import *\n"
        "server = LighthouseServer(bind='127.0.0.1:0', min_replicas=1, expected_replicas=1)\n"
        "job = Job(manager_of(server)); job.manager.load_checkpoint(sys.argv[1]); job.train(3); None + 1"
    )
    path = f"import sys; sys.path[:0] = {sys.path!r}\n"
    ended = subprocess.run([sys.executable, "-c", path + script, tmp_path], capture_output=True, timeout=110)
    assert ended.returncode == 1 and left_steps(tmp_path) == [3], ended.stderr
