"""Without ``batch``, a loop over ``steps()`` has a constant batch, and a flat loop waits. Groups are threads."""

import copy
import itertools
import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import torch
from support.data_world import Numbers
from support.small_loops import a_manager, net
from torch.utils.data import DataLoader

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import (
    CommittedStream,
    DataLoopError,
    GracefulExit,
    Manager,
    ProcessGroupGloo,
    WorldSizeMode,
    prepare,
)
from torchft_plus.scripting.loaders.positions.layout import Layout

EPOCHS, BATCHES = 2, 3


@pytest.fixture(autouse=True)
def two_groups(monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")


def backward(model, batch):
    model(batch[:, None].expand(-1, 4) / 10).square().mean().backward()


class Script:
    def __init__(self, manager, groups=2, **options):
        self.manager = manager
        self.net = net()
        optimizer = torch.optim.SGD(self.net.parameters(), 0.1)
        data = DataLoader(Numbers(groups * BATCHES))
        self.model, self.optimizer, self.loader = prepare(manager, self.net, optimizer, data, **options)

    def flat(self, last_step=None, updates=1):
        for _ in self.loader.epochs(EPOCHS):
            for batch in self.loader:
                for _ in range(updates):
                    self.optimizer.zero_grad()
                    backward(self.model, batch)
                    self.optimizer.step()
                    if self.manager.current_step() == last_step:
                        return self.net
        return self.net

    def in_steps(self):
        for _ in self.loader.epochs(EPOCHS):
            for step in self.loader.steps():
                for batch in step:
                    backward(self.model, batch)
                self.optimizer.step()
        return self.net


def assert_is_stock(trained, groups=2, updates=1, start=None, first_batch=0):
    model = start or net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for batch in (list(DataLoader(Numbers(groups * BATCHES), groups)) * EPOCHS)[first_batch:]:
        for _ in range(updates):
            optimizer.zero_grad()
            backward(model, batch)
            optimizer.step()
    torch.testing.assert_close(trained.state_dict(), model.state_dict())


@contextmanager
def flat_groups(groups, least=None, **loop):
    """Yield a function that starts a group with a flat loop, and returns the future of its model."""
    with (
        LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=least or groups) as lighthouse,
        ThreadPoolExecutor(groups) as pool,
    ):

        def run(group, last_step, has_drawn):
            script = Script(a_manager(lighthouse, group), groups)
            script.net.register_forward_hook(lambda *_: has_drawn and has_drawn.set())
            try:
                return script.flat(last_step, **loop)
            except GracefulExit as left:
                return left.code, left.save, script.manager.current_step()
            finally:
                script.manager.shutdown()

        yield lambda group, last_step=None, has_drawn=None: pool.submit(run, group, last_step, has_drawn)


@pytest.mark.parametrize("peeks", [False, True])
def test_a_loop_over_steps_computes_the_batches_of_an_absent_group(manager, peeks):
    script = Script(manager)
    if peeks:
        generator = torch.get_rng_state()
        assert next(iter(script.loader)).item() == 0
        assert torch.equal(torch.get_rng_state(), generator)
    assert_is_stock(script.in_steps())
    assert script.loader.batch == "constant"


@pytest.mark.policy("batches_skipped")
def test_a_flat_loop_waits_for_groups_that_start_late_or_return(monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "3")
    with flat_groups(3, least=1) as start:
        staying = start(0, has_drawn=(has_drawn := threading.Event()))
        assert has_drawn.wait(60)
        for leaving in [start(1, last_step=4), start(2, last_step=4)]:
            leaving.result(60)
        # The quorum with the first of these is still too small, which that group learns only from the other member.
        for future in [staying, start(1), start(2)]:
            assert_is_stock(future.result(60), groups=3)


def test_a_flat_loop_may_take_two_steps_for_a_batch():
    with flat_groups(2, updates=2) as start:
        first = start(0)
        start(1, last_step=4).result(60)
        for future in [first, start(1)]:
            assert_is_stock(future.result(60), updates=2)


@pytest.mark.policy("short_steps")
def test_a_failure_between_two_steps_of_a_batch_stops_the_run():
    with flat_groups(2, updates=2) as start:
        first = start(0)
        start(1, last_step=3).result(60)
        start(1)
        assert first.result(60) == (2, True, 3)


@pytest.mark.policy("short_steps")
@pytest.mark.parametrize("saved_step", [3, 4])
def test_a_resume_from_between_two_steps_of_a_batch_is_a_known_difference(tmp_path, monkeypatch, saved_step):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    for last_step in (saved_step, None):
        with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
            script = Script(manager := a_manager(lighthouse), groups=1)
            manager.load_checkpoint(tmp_path / "checkpoints")
            script.flat(last_step, updates=2)
            manager.save_checkpoint(tmp_path / "checkpoints")
            manager.shutdown()
    events = [json.loads(line) for log in tmp_path.glob("*.jsonl") for line in log.read_text().splitlines()]
    assert [event["code"] for event in events if "reservation" in event] == ["short_steps"] * (saved_step % 2)


def test_several_loaders_wait_so_that_either_loop_can_read_them(manager, monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    script = Script(manager, groups=1)
    other = prepare(manager, DataLoader(Numbers(BATCHES)))
    seen = []
    further = iter(other)
    for step in itertools.islice(script.loader.steps(), 2):
        seen.append(next(further).item())
        for batch in step:
            backward(script.model, batch)
        script.optimizer.step()
    assert (seen, script.loader.batch, other.batch) == ([0, 1], "wait", "wait")


def test_a_manager_with_spares_has_asked_for_short_steps():
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        place = {
            "lighthouse_addr": lighthouse.address(),
            "replica_id": "replica_0",
            "rank": 0,
            "world_size": 1,
        }
        manager = Manager(ProcessGroupGloo(), world_size_mode=WorldSizeMode.FIXED_WITH_SPARES, **place)
        try:
            Script(manager).flat()
        finally:
            manager.shutdown()
    assert manager.current_step() == EPOCHS * BATCHES


@pytest.mark.parametrize("groups", [1, 2])
def test_an_elastic_run_that_has_skipped_batches_resumes_whole(tmp_path, monkeypatch, groups):
    """With one group, it resumes in a flat loop. With two, one of them computes all batches."""

    def launch(train, **options):
        with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
            script = Script(a_manager(lighthouse), groups, **options)
            try:
                script.manager.load_checkpoint(tmp_path)
                train(script)
                script.manager.save_checkpoint(tmp_path)
            finally:
                script.manager.shutdown()
        return script.net

    monkeypatch.setenv("NUM_REPLICA_GROUPS", str(groups))
    saved = launch(lambda script: script.flat(last_step=2), batch="elastic")
    resumed = launch(Script.flat if groups == 1 else Script.in_steps)
    start = net()
    start.load_state_dict(copy.deepcopy(saved.state_dict()))
    assert_is_stock(resumed, groups, start=start, first_batch=2)


@pytest.mark.policy("resumed_with_other_batch")
@pytest.mark.parametrize("is_accepted", [False, True])
def test_a_flat_loop_resumes_with_another_number_of_groups_only_if_that_is_accepted(monkeypatch, is_accepted):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    monkeypatch.setenv("TORCHFT_PLUS_ACCEPT_DIFFERENCES", "resumed_with_other_batch" * is_accepted)
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        script = Script(manager := a_manager(lighthouse))
        manager.load_progress(manager.progress() | {"positions": Layout(2, 1, BATCHES).as_positions("data")})
        try:
            if is_accepted:
                script.flat()
            else:
                with pytest.raises(DataLoopError, match='add "resumed_with_other_batch"'):
                    script.flat()
        finally:
            manager.shutdown()
    assert manager.current_step() == 2 * BATCHES * EPOCHS * is_accepted


class Augmented(Numbers):
    generator = random.Random(0)

    def __getitem__(self, index):
        return index + self.generator.random()


@pytest.mark.policy("data_not_repeatable")
def test_a_group_does_not_stand_in_with_batches_that_are_known_to_differ(manager):
    model, loader = prepare(manager, net(), DataLoader(Augmented(4), collate_fn=torch.tensor))
    with pytest.raises(GracefulExit) as left:
        for batch in next(loader.steps()):
            backward(model, batch)
    assert (left.value.code, manager.current_step()) == (2, 0)


@pytest.mark.policy("samples_lost")
def test_a_stream_that_cannot_be_continued_stops_the_run(tmp_path):
    class Unseeded:
        def __iter__(self):
            return (torch.tensor([random.SystemRandom().randrange(10**6)]) for _ in range(9))

    def launch():
        with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
            model = prepare(manager := a_manager(lighthouse), net())
            stream = CommittedStream(manager, Unseeded(), groups=1)
            try:
                manager.load_checkpoint(tmp_path)
                for batch in itertools.islice(stream, 4):
                    manager.ensure_step()
                    backward(model, batch)
                manager.save_checkpoint(tmp_path)
            except GracefulExit as left:
                return left.code, manager.current_step()
            finally:
                manager.shutdown()
        return 0, manager.current_step()

    assert [launch(), launch()] == [(0, 4), (2, 4)]


def test_a_flat_loop_without_the_wrappers_loses_no_step_to_a_restart():
    def run(group, last_step=None):
        manager = a_manager(lighthouse, group)
        model = net()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        manager.state.register_module("model", model)
        manager.state.register_optimizer("optimizer", optimizer)
        loader = prepare(manager, DataLoader(Numbers(2 * BATCHES)))
        for batch in (batch for _ in loader.epochs(EPOCHS) for batch in loader):
            manager.start_quorum()
            optimizer.zero_grad()
            backward(model, batch)
            for parameter in model.parameters():
                manager.allreduce(parameter.grad)
            if manager.should_commit():
                optimizer.step()
            if manager.current_step() == last_step:
                break
        manager.shutdown()
        return model, manager.current_step()

    with (
        LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=2) as lighthouse,
        ThreadPoolExecutor(1) as pool,
    ):
        staying = pool.submit(run, 0)
        run(1, last_step=4)
        for model, steps in [run(1), staying.result(60)]:
            assert_is_stock(model)
            assert steps == EPOCHS * BATCHES
