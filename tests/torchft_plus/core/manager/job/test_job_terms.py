"""Groups that differ in their data or their arguments, on a real Lighthouse."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import pytest
import torch
from support.data_world import Numbers
from torch import nn
from torch.utils.data import DataLoader

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import GracefulExit, Manager, ProcessGroupGloo, SettingsError, prepare
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.services import job_of

STEPS = 10_000


class Group:
    """One process of a group. ``after_step`` returns True to end its training."""

    def __init__(self, lighthouse, index, samples=24, size=2, accumulate=1, steps=STEPS, weight=1.0):
        place = {"lighthouse_addr": lighthouse.address(), "replica_id": f"replica_{index}"}
        self.manager = Manager(
            ProcessGroupGloo(), rank=0, world_size=1, timeout=timedelta(seconds=40), **place
        )
        self.net, self.steps, self.contributed = nn.Linear(1, 1, bias=False), steps, 0
        nn.init.constant_(self.net.weight, weight)

        def build(rank, ranks):
            return DataLoader(Numbers(samples), size, sampler=range(rank, samples, ranks), drop_last=True)

        optimizer = torch.optim.SGD(self.net.parameters(), 1e-3)
        # With "skip", turns are not dealt in parts, whose number the groups compare when they connect.
        self.model, self.optimizer, self.loader = prepare(
            self.manager, self.net, optimizer, build, batch="constant", accumulate=accumulate, on_death="skip"
        )

    def train(self, after_step):
        """Return the refusal, or an empty string."""
        try:
            for step in self.loader.steps(self.steps):
                for batch in step:
                    self.model(batch.float()[:, None]).mean().backward()
                self.optimizer.step()
                self.contributed += step.outcome.contributed
                if after_step():
                    break
        except SettingsError as error:
            return str(error)
        except GracefulExit as left:
            return f"status {left.code}"
        finally:
            self.manager.end(None)
        return ""


@pytest.fixture(autouse=True)
def two_groups(monkeypatch, tmp_path):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))


def server(expected):
    return LighthouseServer(bind="127.0.0.1:0", min_replicas=expected, expected_replicas=expected)


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ({"samples": 25}, "number of samples in the data"),
        ({"samples": 25, "weight": 2.0}, "number of samples in the data"),
        ({"size": 3}, "batch size"),
        ({"accumulate": 2}, "number of batches in a step"),
        ({"steps": 7}, "number of steps"),
    ],
)
def test_groups_that_start_with_different_jobs_are_refused_before_the_first_update(change, name):
    with server(2) as lighthouse, ThreadPoolExecutor(2) as pool:
        groups = [Group(lighthouse, 0), Group(lighthouse, 1, **change)]
        refusals = list(pool.map(lambda group: group.train(lambda: True), groups))
    assert all("do not train the same job" in text and f"the {name} is" in text for text in refusals)
    assert groups[0].net.weight.item() == 1.0


@pytest.mark.parametrize("samples", [24, 25])
def test_a_group_joins_only_with_the_data_of_the_run(samples):
    has_begun, is_over = threading.Event(), threading.Event()
    with server(1) as lighthouse, ThreadPoolExecutor(1) as pool:
        first = Group(lighthouse, 0)
        running = pool.submit(first.train, lambda: has_begun.set() or is_over.wait(0.02))
        try:
            assert has_begun.wait(60)
            late = Group(lighthouse, 1, samples=samples)
            refusal = late.train(lambda: late.contributed)
        finally:
            is_over.set()
        assert running.result() == ""
    assert late.contributed == (samples == 24)
    assert ("samples in the data is 25 in this group and 24 in the run" in refusal) == (samples == 25)


def test_a_job_resumes_with_more_steps(tmp_path):
    for steps in (2, 4):
        with server(1) as lighthouse:
            group = Group(lighthouse, 0, steps=steps)
            group.manager.load_checkpoint(tmp_path / "checkpoints")
            group.loader._terms.add({"a setting": steps})
            assert not group.train(lambda: group.manager.save_checkpoint(tmp_path / "checkpoints") and False)  # noqa: B023
        assert (group.manager.current_step(), group.contributed) == (steps, 2)


def test_a_group_with_a_current_checkpoint_is_refused_too_and_stops_the_run_if_it_has_contributed(
    tmp_path,
):
    def pause():
        if first.manager.current_step() == 2:
            first.manager.save_checkpoint(tmp_path / "checkpoints")
            has_saved.set()
            assert has_asked.wait(60)
        return is_over.is_set()

    has_saved, has_asked, is_over = threading.Event(), threading.Event(), threading.Event()
    with server(1) as lighthouse, ThreadPoolExecutor(1) as pool:
        first = Group(lighthouse, 0)
        running = pool.submit(first.train, pause)
        try:
            assert has_saved.wait(60)
            late = Group(lighthouse, 1, samples=25)
            late.manager.load_checkpoint(tmp_path / "checkpoints")
            job_of(late.manager).parts.add(observer := StepObserver())
            observer.first_start = has_asked.set
            refusal = late.train(lambda: False)
        finally:
            has_asked.set()
            is_over.set()
        staying = running.result()
    events = map(json.loads, (tmp_path / "replica_0.0.jsonl").read_text().splitlines())
    if late.contributed:
        assert staying == "status 2" and refusal
    else:
        assert staying == "" and "25 in this group and 24 in the run" in refusal
    assert any(event.get("reservation") for event in events) == (late.contributed > 0)


@pytest.mark.policy("groups_data_differs")
@pytest.mark.parametrize("is_accepted", [False, True])
def test_groups_with_an_elastic_batch_may_differ_in_its_size_if_that_is_accepted(tmp_path, is_accepted):
    accepted = ["groups_data_differs", "samples_lost"] if is_accepted else []

    def train(index):
        place = {"lighthouse_addr": lighthouse.address(), "replica_id": f"replica_{index}"}
        manager = Manager(ProcessGroupGloo(), rank=0, world_size=1, accept_differences=accepted, **place)
        net = nn.Linear(1, 1)
        model, optimizer, loader = prepare(
            manager,
            net,
            torch.optim.SGD(net.parameters(), 1e-3),
            DataLoader(Numbers(96), 2 + 2 * index),
            batch="elastic",
        )
        with suppress(GracefulExit):
            for step in loader.steps(4):
                for batch in step:
                    model(batch.float()[:, None]).mean().backward()
                optimizer.step()
        manager.shutdown()
        return manager.current_step(), net.weight.item()

    with server(2) as lighthouse, ThreadPoolExecutor(2) as pool:
        first, second = pool.map(train, range(2))
    assert first == second and first[0] == (4 if is_accepted else 1)
    assert any("the groups had different batches" in log.read_text() for log in tmp_path.glob("*.jsonl"))
