"""What one group does alone leaves the shared state as it was, and all groups get the side effects of the stock job's saves."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest
import torch
from in_process import STOCK, digest, micro_batches, saved_steps, saving, sigterm
from torch.distributed.checkpoint import FileSystemReader

from torchft_plus.core.manager.job.peers import shared_work
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.fetcher import Fetcher
from torchft_plus.titan.training.checkpoint_origin import entry_in
from torchft_plus.titan.training.disk import Disk

pytestmark = [
    pytest.mark.titan,
    pytest.mark.torchtitan("0.4", "0.5"),
    pytest.mark.filterwarnings("ignore:Detected an existing checkpoint"),
]
TOGETHER = "--fault_tolerance.min_replica_size=2"
BATCH = micro_batches(2)
STOCK_DATA = "--fault_tolerance.virtual_groups=1"
"""Several groups then read the data like the one rank of the stock job."""


def with_nadam(made):
    """Unlike Adam's, its state keeps the step that creates it, and that changes every later update."""
    from torchtitan.components.optim.optimizer import BaseOptimizer

    class NAdam(torch.optim.NAdam, BaseOptimizer):
        @dataclass(kw_only=True, slots=True)
        class Config(BaseOptimizer.Config):
            pass

        def __init__(self, config, *, params, **_):
            super().__init__(params, lr=0.01, eps=1e-3)

    made.optim.optimizer.optimizers = [NAdam.Config(pattern=".*")]


def with_idle_norms(group, late):
    """One norm never gets a gradient, and another gets its first in the step ``late``."""
    (layer,) = group.engine.model_parts[0].layers.values()
    layer.ffn_norm.register_forward_hook(lambda module, inputs, output: inputs[0])
    layer.attention_norm.register_forward_hook(
        lambda module, inputs, output: inputs[0] if group.engine.num_completed_steps + 1 < late else output
    )
    return group


def with_counter(group):
    """Add a persistent buffer that scales the last norm's output, and return it."""
    norm = group.engine.model_parts[0].norm
    norm.register_buffer("counter", torch.zeros(()))
    norm.register_forward_hook(lambda module, inputs, output: output * (1 + module.counter / 10))
    return norm.counter


def counting_reads(group):
    counter = with_counter(group)
    group.engine.model_parts[0].norm.register_state_dict_pre_hook(lambda *_: (counter.add_(1), None)[1])
    return group


def counter_of(group):
    return float(group.engine.model_parts[0].norm.counter)


def idle(job, steps, *flags, late, **named):
    return with_idle_norms(job.build(steps, BATCH, STOCK_DATA, *flags, change=with_nadam, **named), late)


def pair(build):
    return [build(TOGETHER, groups=2, replica=index, joins=index) for index in range(2)]


def train_all(groups):
    with ThreadPoolExecutor(len(groups)) as pool:
        return list(pool.map(lambda group: group.train(), groups))


def assert_same_model(groups, stock):
    assert len({digest(group.parameters) for group in groups}) == 1
    torch.testing.assert_close(groups[0].weights, stock.weights, rtol=0, atol=2e-6)
    assert not any(group.events("divergence") or group.events("replay_rejected") for group in groups)


def tensors_in(path):
    return {
        key for key in FileSystemReader(path).read_metadata().state_dict_metadata if "train_state" not in key
    }


@pytest.fixture
def writes(monkeypatch):
    """The digests of the writer's state before and after each of its writes."""
    write, digests = Disk._write, []

    def watched(disk, *given):
        state = disk._context.manager.state
        before = state.digest()
        write(disk, *given)
        digests.append((before, state.digest()))

    monkeypatch.setattr(Disk, "_write", watched)
    return digests


def are_unchanged(digests, count):
    return len(digests) == count and all(before == after for before, after in digests)


@pytest.mark.slow
def test_both_groups_create_the_optimizers_state_when_the_stock_job_saves(job, writes):
    stock = idle(job, 4, STOCK, saving(2, "stock"), late=3).train()
    unsaved = idle(job, 4, STOCK, saving(9, "unsaved"), late=3).train()
    assert (stock.weights - unsaved.weights).abs().max() > 1e-4
    groups = train_all(pair(lambda *flags, **named: idle(job, 4, saving(2), *flags, late=3, **named)))
    assert_same_model(groups, stock)
    assert are_unchanged(writes, 2)
    assert tensors_in("dump/checkpoint/step-2") == {
        key for key in tensors_in("dump/stock/step-2") if not key.startswith("dataloader")
    }
    assert not any(group.manager.state.obstacles_to_catch_up() for group in groups)


def test_a_save_that_replaces_a_lost_one_changes_nothing(job, writes):
    stock = idle(job, 3, STOCK, saving(9, "stock"), late=3).train()
    group = idle(job, 3, saving(9), late=3)
    group.train({1: lambda group: setattr(job_of(group.manager).saves.files, "must_save_again", True)})
    assert saved_steps() == [1, 3] and are_unchanged(writes, 2)
    assert_same_model([group], stock)
    assert not group.manager.state.obstacles_to_catch_up()


@pytest.mark.slow
def test_a_run_that_resumes_from_a_stop_has_no_state_that_only_this_save_has_created(job, writes):
    stock = idle(job, 6, STOCK, saving(9, "stock"), late=5).train()
    flags = (saving(9), "--fault_tolerance.checkpoint_on_sigterm=true")
    idle(job, 6, *flags, late=5).train({1: sigterm})
    (stopped_at,) = saved_steps()
    assert stopped_at < 5 and are_unchanged(writes, 1)
    resumed = idle(job, 6, *flags, late=5).train()
    assert len(resumed.attempts) == 6 - stopped_at
    assert_same_model([resumed], stock)


def test_an_ema_that_is_not_loaded_starts_from_all_loaded_weights(job):
    from torchtitan.components.optim import EMA

    def with_ema(made):
        made.optim.ema = EMA.Config(decays=[0.9])

    def build(*flags):
        group = job.build(6, BATCH, saving(9), *flags, change=with_ema)
        return with_idle_norms(group, late=9)

    first = build("--fault_tolerance.checkpoint_on_sigterm=true")
    (layer,) = first.engine.model_parts[0].layers.values()
    with torch.no_grad():
        layer.ffn_norm.weight.fill_(2)
    first.train({1: sigterm})
    resumed = build("--checkpointer.exclude_from_loading=ema").train()
    (layer,) = resumed.engine.model_parts[0].layers.values()
    (average,) = resumed.engine.optim.ema.optimizers[0].state[layer.ffn_norm.weight]["ema_params"].values()
    assert len(resumed.attempts) < 6
    assert float(layer.ffn_norm.weight.detach().mean()) == 2 and float(average.mean()) == pytest.approx(2)


@pytest.mark.slow
def test_a_group_that_catches_up_replays_the_save(job, monkeypatch):
    steps, saved = 20, 7
    has_saved, is_fetching, fetch = threading.Event(), threading.Event(), Fetcher._fetch

    def fetch_slowly(fetcher, head, donors, cancel, way, download):
        def until_saved(**named):
            report = download(**named)
            is_fetching.set()
            assert has_saved.wait(120)
            return report

        fetch(fetcher, head, donors, cancel, way, until_saved)

    def pace():
        if first.state.step > saved:
            has_saved.set()
        elif first.state.step == 1:
            second_has_begun.set()
            while not (second.trainer.ft_session.context.joined and second.manager.started):
                assert not trained[1].done()
                time.sleep(0.01)
        else:
            is_fetching.wait(5)

    stock = idle(job, steps, STOCK, saving(saved, "stock"), late=saved + 1).train()
    monkeypatch.setattr(Fetcher, "_fetch", fetch_slowly)
    first, second = (
        idle(job, steps, saving(saved), late=saved + 1, groups=2, replica=index, joins=index)
        for index in range(2)
    )
    first.after_attempt, second_has_begun = pace, threading.Event()
    with ThreadPoolExecutor(2) as pool:
        trained = [
            pool.submit(first.train),
            pool.submit(lambda: second_has_begun.wait(120) and second.train()),
        ]
        groups = [one.result() for one in trained]
    (caught_up,) = second.events("caught_up")
    assert caught_up["step"] - caught_up["recorded_steps"] < saved < caught_up["step"]
    assert_same_model(groups, stock)


@pytest.mark.slow
def test_a_state_dict_that_writes_to_a_buffer_does_so_once_in_each_of_the_stock_jobs_saves(job, writes):
    stock = counting_reads(job.build(4, BATCH, STOCK, saving(2, "stock"))).train()
    groups = train_all(
        pair(
            lambda *flags, **named: counting_reads(
                job.build(4, BATCH, STOCK_DATA, saving(2), *flags, **named)
            )
        )
    )
    assert [counter_of(group) for group in (stock, *groups)] == [2, 2, 2]
    assert entry_in("dump/checkpoint/step-2", "norm.counter", torch.zeros(())) == 1
    assert len({digest(group.parameters) for group in groups}) == 1 and are_unchanged(writes, 2)
    assert groups[0].curve("loss") == pytest.approx(stock.curve("loss"), rel=1e-5)


def test_a_saved_object_that_writes_to_a_buffer_does_so_only_in_the_stock_jobs_saves(job):
    class Entry:
        def __init__(self, counter):
            self.counter = counter

        def state_dict(self):
            self.counter.add_(1)
            return {"version": 1}

        def load_state_dict(self, state):
            pass

    def train(*flags):
        group = job.build(3, BATCH, *flags)
        group.engine.checkpointer.states["own"] = Entry(with_counter(group))
        return group.train()

    stock, group = train(STOCK, saving(2, "stock")), train(saving(2))
    assert counter_of(group) == counter_of(stock) == 2
    assert_same_model([group], stock)


def test_serving_the_state_and_an_export_change_nothing(job, writes):
    group = counting_reads(idle(job, 2, "--checkpointer.interval=9", late=9))
    served = []

    def serve(group):
        state = group.manager.state
        before = state.digest()
        state.snapshot_of_boundary()
        served.append((before, state.digest()))

    group.train({2: serve})
    assert are_unchanged(served, 2) and are_unchanged(writes, 1) and counter_of(group) == 1


def counting_validated(job, *flags, by_data=False, **named):
    """Each forward of a validation adds 1 to the counter, or a number that depends on its batch."""
    from torchtitan.components.validator import Validator

    def change(made):
        made.validator = Validator.Config(freq=1, steps=2, dataloader=made.dataloader)

    def count(module, inputs):
        if not module.training:
            counter.add_(inputs[0].abs().mean() if by_data else 1)

    group = job.build(2, BATCH, *flags, change=change, **named)
    counter = with_counter(group)
    group.engine.model_parts[0].norm.register_forward_pre_hook(count)
    return group


def test_a_group_that_validates_for_absent_ones_changes_its_buffers_like_one_rank(job):
    stock = counting_validated(job, STOCK).train()
    group = counting_validated(job, groups=2).train()
    assert counter_of(group) == counter_of(stock) == 4 and not group.reservations()


@pytest.mark.slow
def test_groups_stay_equal_if_a_validation_changes_buffers_by_its_data(job, monkeypatch):
    monkeypatch.setattr(shared_work, "OTHER_PARTS_S", 60)
    groups = train_all(pair(lambda *flags, **named: counting_validated(job, *flags, by_data=True, **named)))
    assert counter_of(groups[0]) == counter_of(groups[1]) > 0
    assert [(group.reservations(), group.events("divergence")) for group in groups] == [
        (["buffers_differ"], [])
    ] * 2
