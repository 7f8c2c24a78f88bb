"""Features that a ported script uses besides the loader: prepare, steps, the writer, shared scalars and checkpoints."""

import json
import random
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from support.small_loops import a_manager, backward, both, net
from torch import nn
from torch.distributed.checkpoint.state_dict import get_model_state_dict

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import (
    DistributedDataParallel,
    EpochDataLoader,
    Head,
    StateError,
    UnsupportedLoopError,
    prepare,
)


@contextmanager
def new_job(group=0):
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        manager = a_manager(lighthouse, group)
        try:
            yield manager
        finally:
            manager.shutdown()


def test_the_wrapper_is_unwrapped_like_torchs_and_registers_frozen_parameters_and_buffers(manager):
    model = nn.Sequential(nn.Linear(4, 2).requires_grad_(False), nn.BatchNorm1d(2))
    wrapped = DistributedDataParallel(manager, model)
    assert isinstance(wrapped, nn.parallel.DistributedDataParallel)
    assert get_model_state_dict(wrapped).keys() == model.state_dict().keys()
    manager.ensure_step()
    assert manager.state.missing(model.state_dict().items()) == []


def test_an_unregistered_scaler_is_found(manager):
    scaler = torch.amp.GradScaler("cpu")
    manager.ensure_step()
    assert manager.state.holds(scaler)


def test_a_scaler_that_is_not_built_yet_is_ignored(manager):
    unbuilt = torch.amp.GradScaler.__new__(torch.amp.GradScaler)
    manager.ensure_step()
    assert not manager.state.holds(unbuilt)


def test_the_standard_spellings_reach_the_manager(manager):
    manager.restore_commit(Head(3, 1), {"data": 5})
    prepare(manager, net())
    manager.ensure_step()
    manager.exit_if_requested()
    assert (manager.last_commit(), manager.positions, manager.uncommitted_steps()) == (
        Head(3, 1),
        {"data": 5},
        0,
    )
    assert manager.decision_log()


def draws(group, start):
    with new_job(group) as manager:
        model = net()
        random.seed(0)
        np.random.seed(0)
        model, optimizer = prepare(manager, model, torch.optim.SGD(model.parameters(), 0.1))
        found = {}
        for step in manager.steps(3, start=start):
            found[step] = (float(torch.rand(())), random.random(), np.random.rand())
            backward(model)
            optimizer.step()
            optimizer.zero_grad()
        return found


def test_steps_give_each_group_and_step_its_own_random_numbers_also_after_a_restart():
    first, other = draws(0, 0), draws(1, 0)
    assert list(first) == [0, 1, 2]
    assert len({number for found in (first, other) for row in found.values() for number in row}) == 18
    assert draws(0, 2) == {2: first[2]}


def test_an_iteration_that_finishes_no_step_is_refused(manager):
    with pytest.raises(UnsupportedLoopError, match="did not finish its step"):
        list(manager.steps(2, reseed=False))


def test_two_groups_have_their_own_data_ranks_one_writer_and_the_same_averages(monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "3")

    def run(manager, group):
        model, writer = prepare(manager, net()), [manager.is_writer()]
        for _ in manager.steps(1, reseed=False):
            writer.append(manager.is_writer())
            manager.average_scalars({"loss": torch.tensor(1.0 + group)} | ({"own": 5} if group else {}))
            backward(model)
            writer.append(manager.is_writer())
        return manager.data_rank(), manager.data_world_size(), manager.scalar_averages, writer

    first, second = both(run)
    assert [first[:3], second[:3]] == [(group, 3, {"loss": 1.5, "own": 5.0}) for group in range(2)]
    assert [one + other for one, other in zip(first[3], second[3], strict=True)] == [1, 1, 1]


class Job:
    """A script with per-epoch state. It logs (step, epoch, samples, lr, is_writer) for the steps that it counted in."""

    def __init__(self, manager, groups=1):
        self.manager, self.net, self.log = manager, net(), []
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=2)
        self.model, self.optimizer, _ = prepare(
            manager, self.net, torch.optim.AdamW(self.net.parameters(), 0.01), self.scaler
        )
        self.at_start = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.at_end = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.loader = EpochDataLoader(manager, list(range(12 * groups)), 4, groups=groups)

    def run(self, epochs, after_step=lambda: None):
        for epoch in epochs:
            self.at_start.step()
            for batch in self.loader:
                self.optimizer.zero_grad()
                self.scaler.scale(self.model(batch.float()[:, None].expand(-1, 4)).square().mean()).backward()
                if self.manager.committed:
                    self.scaler.step(self.optimizer)
                    self.scaler.update()
                if self.manager.last_outcome.contributed:
                    lr = self.optimizer.param_groups[0]["lr"]
                    self.log.append(
                        (self.manager.current_step(), epoch, batch.tolist(), lr, self.manager.is_writer())
                    )
                if after_step():
                    return
            self.at_end.step()

    def result(self):
        return (
            [one.tolist() for one in self.net.parameters()],
            self.scaler.get_scale(),
            self.manager.current_step(),
        )


pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")


def test_a_job_resumes_within_an_epoch_bit_for_bit(tmp_path):
    with new_job() as manager:
        whole = Job(manager)
        assert not manager.load_checkpoint(tmp_path / "none")
        whole.run(
            whole.loader.epochs(3),
            lambda: manager.current_step() <= 4 and manager.save_checkpoint(tmp_path, keep=2),
        )
    assert sorted(path.name.split("-")[1] for path in tmp_path.glob("step-*")) == ["3", "4"]
    (file,) = tmp_path.glob("step-4-*/*")
    assert load_file(file)["model/0.weight"].shape == (8, 4)
    (tmp_path / f"step-5-{2**62}").mkdir()  # Its writer was killed.
    with new_job() as manager:
        resumed = Job(manager)
        assert manager.load_checkpoint(tmp_path)
        resumed.run(resumed.loader.epochs(3))
    assert (resumed.log, resumed.result()) == (whole.log[4:], whole.result())

    with new_job() as manager, pytest.raises(StateError, match="AdamW' at the checkpoint"):
        prepare(manager, net())
        manager.load_checkpoint(tmp_path)
    content = file.read_bytes()
    for damaged in (content[:-1] + bytes([content[-1] ^ 1]), content[:-9], content[:40], b""):
        file.write_bytes(damaged)
        with new_job() as manager, pytest.raises(StateError, match="damaged"):
            manager.load_checkpoint(tmp_path)


def test_a_save_at_the_end_of_an_epoch_replaces_the_one_after_its_last_step(tmp_path):
    with new_job() as manager:
        whole = Job(manager)
        whole.run(whole.loader.epochs(1), lambda: manager.save_checkpoint(tmp_path))
        manager.save_checkpoint(tmp_path)  # The step is the same, but a scheduler has advanced.
        whole.run(whole.loader.epochs(2))
    with new_job() as manager:
        resumed = Job(manager)
        assert manager.load_checkpoint(tmp_path)
        resumed.run(resumed.loader.epochs(2))
    assert (resumed.log, resumed.result()) == (whole.log[3:], whole.result())


@pytest.mark.each_row_once
@pytest.mark.parametrize("own_format", [False, True])
@pytest.mark.parametrize("saved_at", [3, 6])
def test_a_job_that_was_saved_after_an_epochs_last_batch_runs_that_epochs_closing_code(
    tmp_path, own_format, saved_at
):
    def parts(job):
        return job.net, job.optimizer, job.at_start, job.at_end, job.scaler

    def save():
        if manager.current_step() == saved_at:
            manager.save_checkpoint(tmp_path)
            torch.save([manager.progress(), *(one.state_dict() for one in parts(whole))], tmp_path / "own")

    def epochs():
        for epoch in resumed.loader.epochs(2):
            with manager.busy("validating"):
                writers.append((epoch, manager.is_writer()))
            yield epoch

    with new_job() as manager:
        whole = Job(manager)
        whole.run(whole.loader.epochs(2), save)
    with new_job() as manager:
        resumed, writers = Job(manager), []
        if own_format:
            progress, *states = torch.load(tmp_path / "own")
            manager.load_progress(progress)
            for part, state in zip(parts(resumed), states, strict=True):
                part.load_state_dict(state)
        else:
            assert manager.load_checkpoint(tmp_path)
        resumed.run(epochs())
    assert (resumed.log, resumed.result()) == (whole.log[saved_at:], whole.result())
    assert resumed.optimizer.param_groups[0]["lr"] == pytest.approx(0.01 * 0.45**2)
    # Other groups may be far ahead of the checkpoint, unless it is the run's last.
    assert writers[0] == ((0, False) if saved_at == 3 else (1, True))


def test_a_save_before_the_update_is_postponed_and_progress_is_json(manager, tmp_path):
    inner = net()
    model, optimizer = prepare(manager, inner, torch.optim.SGD(inner.parameters(), 0.1))
    backward(model)
    manager.save_checkpoint(tmp_path / "saved")
    optimizer.step()
    progress = json.loads(json.dumps(manager.progress()))
    manager.shutdown()
    (file,) = tmp_path.glob("saved/*/*")
    assert torch.equal(load_file(file)["model/2.bias"], inner[2].bias)
    with new_job() as resumed:
        resumed.load_progress(progress)
        assert resumed.last_commit() == manager.last_commit()


@pytest.mark.variants(ci=1)
@pytest.mark.each_row_once
@pytest.mark.slow
@pytest.mark.parametrize("loop", ["epochs", "range"])
@pytest.mark.parametrize("restart_after", [6, 7])
def test_a_restarted_writer_resumes_at_the_runs_epoch_batch_and_learning_rate(loop, restart_after):
    """Group 0 restarts at the start of the third epoch, or within it. Group 1 may not train alone, so it waits."""
    epochs = 4
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse:

        def run(group, last_step=None):
            job = Job(a_manager(lighthouse, group, least=2), groups=2)
            constant = {"tensor": torch.zeros(1)}
            job.manager.state.register_tensors(
                "no replay", lambda: constant
            )  # Group 1 waits for the download.
            try:
                numbers = job.loader.epochs(epochs) if loop == "epochs" else range(epochs)
                job.run(numbers, lambda: job.manager.current_step() == last_step)
            except BaseException:
                traceback.print_exc()  # The other group would otherwise only show a timeout.
                raise
            finally:
                job.manager.shutdown()
            return job

        with ThreadPoolExecutor(1) as pool:
            staying = pool.submit(run, 1)
            first, second, other = run(0, restart_after), run(0), staying.result(60)
    assert second.result() == other.result() and other.result()[2] == 3 * epochs
    assert second.log
    for group, log in enumerate([first.log + second.log, other.log]):
        for step, epoch, batch, lr, _ in log:
            sampler = torch.utils.data.DistributedSampler(range(24), 2, group)
            sampler.set_epoch((step - 1) // 3)
            assert (epoch, batch) == (sampler.epoch, list(sampler)[(step - 1) % 3 * 4 :][:4])
            assert lr == pytest.approx(0.01 * 0.9 * 0.45**epoch)
    writers = [row[0] for job in (first, second, other) for row in job.log if row[4]]
    assert sorted(writers) == list(range(1, 3 * epochs + 1))
