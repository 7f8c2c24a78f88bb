"""``loader.steps()`` beside a real Manager: one group that plays all virtual ranks, against plain torch."""

import copy
import functools
import random

import pytest
import torch
from support.data_world import Numbers
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import (
    DataLoopError,
    EpochDataLoader,
    Manager,
    ProcessGroupGloo,
    UnsupportedLoopError,
    prepare,
)
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.integrations.common.job import Job
from torchft_plus.scripting.loaders.positions.layout import Layout


@pytest.fixture(autouse=True)
def three_groups(monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "3")


def training(manager, data, batch=None, **options):
    model = nn.Linear(1, 1)
    return prepare(manager, model, torch.optim.SGD(model.parameters(), 0.01), data, batch=batch, **options)


def backward(model, batch):
    model(batch.float()[:, None] / 10).square().mean().backward()


def batches_by_step(model, optimizer, steps):
    seen = []
    for step in steps:
        seen.append([])
        for batch in step:
            seen[-1].append(batch.tolist())
            backward(model, batch)
        optimizer.step()
    return seen


class Range(IterableDataset):
    def __init__(self, *arguments):
        self._arguments = arguments

    def __iter__(self):
        return iter(range(*self._arguments))


class Texts:
    """The class of docs/pytorch.md, with the state that the page advises."""

    reads = 0

    def __init__(self, rank, ranks):
        self.numbers = range(rank, 300, ranks)
        self.position = 0

    def __iter__(self):
        while self.position < len(self.numbers):
            Texts.reads += 1
            self.position += 1
            yield torch.tensor([self.numbers[self.position - 1]])
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class TextDataset(Texts, IterableDataset):
    pass


@functools.wraps(Texts)
def decorated_texts(rank, ranks):
    return Texts(rank, ranks)


@pytest.mark.slow
@pytest.mark.variants(ci=1, long=2)
@pytest.mark.parametrize("build", [Texts, TextDataset, functools.partial(Texts), decorated_texts])
def test_a_class_with_a_state_is_a_loader_that_resumes_from_that_state(tmp_path, monkeypatch, build):
    def launch(steps):
        with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
            place = {"lighthouse_addr": lighthouse.address(), "replica_id": "replica_0"}
            manager = Manager(ProcessGroupGloo(), rank=0, world_size=1, handle_sigterm=False, **place)
            try:
                model, optimizer, loader = training(manager, build)
                optimizer.param_groups[0]["lr"] = 1e-5  # These large numbers would diverge.
                manager.load_checkpoint(tmp_path)
                seen = batches_by_step(model, optimizer, loader.steps(steps))
                manager.save_checkpoint(tmp_path)
                return seen
            finally:
                manager.shutdown()

    expected = [[[3 * (step % 100) + rank] for rank in range(3)] for step in range(103)]
    assert launch(90) == expected[:90]
    monkeypatch.setattr(Texts, "reads", 0)
    assert launch(103) == expected[90:]
    assert Texts.reads < 3 * 90, "the epoch was read again"


def test_a_callable_with_a_state_of_its_own_is_no_loader(manager):
    class Scaler:
        def __call__(self, loss, optimizer):
            raise AssertionError

        def state_dict(self):
            return {}

        def load_state_dict(self, state):
            pass

    class Counters:
        state_dict = staticmethod(lambda: {"count": 0})
        load_state_dict = staticmethod(lambda state: None)

    scaler = Scaler()
    assert prepare(manager, scaler, Counters) == (scaler, Counters)


def test_the_gradient_is_the_mean_over_virtual_ranks_wherever_zero_grad_is(manager):
    model, optimizer, loader = training(manager, DataLoader(Numbers(12), 2), accumulate=2)
    reference = copy.deepcopy(model.module)
    for batch in DataLoader(Numbers(12), 2, sampler=[0, 3, 6, 9, 1, 4, 7, 10, 2, 5, 8, 11]):
        backward(reference, batch)
    optimizer.zero_grad()
    for step in loader.steps():
        for batch in step:
            optimizer.zero_grad()
            backward(model, batch)
            step.add(batches=1)
    torch.testing.assert_close(model.module.weight.grad, reference.weight.grad / 3)
    assert (step.number, step.sums) == (0, {"batches": 6})


def framework_steps(manager, build):
    """Return a model, a Job with accumulation over two batches, and that job's steps."""
    job = Job(manager)
    model = job.wrap_model(nn.Linear(1, 1))
    job.wrap_optimizer(torch.optim.SGD(model.parameters(), 0.01))
    job.wrap_loader(build(0, 1), build, accumulate=2, default_batch="constant")
    return model, job, job.steps()


def test_a_framework_computes_one_turn_and_its_last_backward_the_others(manager):
    model, job, steps = framework_steps(manager, lambda rank, _: DataLoader(Numbers(2 + rank), 2))
    reference = copy.deepcopy(model.module)
    backward(reference, torch.tensor([0, 1, 0, 1, 2, 0, 1, 2, 3]))
    step, seen = next(steps), []

    def compute(batch):
        tokens = sum(map(len, step.accumulation))
        seen.append((step.virtual_rank, step.index, step.is_first_accumulation))
        step.weigh_accumulation(tokens)
        (model(batch.float()[:, None] / 10).square().sum() / tokens).backward()

    compute(next(step))
    job.request_stop()
    assert step.advance(compute) and job.stopping
    assert seen == [(0, 0, True), (1, 0, False), (1, 1, False), (2, 0, False), (2, 1, False)]
    torch.testing.assert_close(model.module.weight.grad, reference.weight.grad)


@pytest.mark.parametrize("dataset", [Numbers(12), Range(12)])
def test_an_obstacle_changes_the_default_mode_to_wait_and_refuses_a_chosen_one(manager, dataset, caplog):
    job, loader = Job(manager), DataLoader(dataset)
    with pytest.raises(SettingsError, match="not possible with this script"):
        job.wrap_loader(loader, lambda *_: loader, batch="constant", blocker="this script")
    wrapped = job.wrap_loader(loader, lambda *_: loader, default_batch="constant", blocker="this script")
    assert wrapped.batch == "wait" and 'this run uses batch="wait"' in caplog.text


class Shifted(Numbers):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __getitem__(self, index):
        return index + 10 * self.epoch


@pytest.mark.parametrize(("has_layout", "shift"), [(True, 10), (False, 0)])
def test_a_run_from_before_layouts_never_sets_the_epoch_of_its_dataset(manager, has_layout, shift):
    model, optimizer, loader = training(manager, DataLoader(Shifted(6)))
    positions = {"data: all groups, 6 samples, in order": 3}
    positions |= Layout(3, 1, 2).as_positions("data") if has_layout else {}
    manager.load_progress({"step": 1, "batches_committed": 3, "positions": positions, "reader_states": {}})
    seen = batches_by_step(model, optimizer, loader.steps(3))
    assert seen == [[[3], [4], [5]], [[shift], [shift + 1], [shift + 2]]]


def test_a_parameter_that_no_batch_uses_gets_no_gradient(manager):
    both = nn.ModuleList([nn.Linear(1, 1), nn.Linear(1, 1)])
    _, loader = prepare(manager, both, DataLoader(Numbers(3)), batch="constant")
    for batch in next(loader.steps()):
        backward(both[1], batch)
    assert both[0].weight.grad is None and both[1].weight.grad is not None


def test_an_epoch_ends_with_the_shortest_stream_and_stop_counts_across_epochs(manager):
    model, optimizer, loader = training(manager, lambda rank, ranks: DataLoader(Range(rank, 7, ranks)))
    epoch = [[[0], [1], [2]], [[3], [4], [5]]]
    assert batches_by_step(model, optimizer, loader.steps(5)) == [*epoch, *epoch, epoch[0]]
    assert (loader.epoch, loader.batches_done) == (2, 1)


def test_batches_get_distinct_random_numbers_without_advancing_the_global_generators(manager):
    model, optimizer, loader = training(manager, DataLoader(Numbers(12)), accumulate=2)
    before, drawn = (random.getstate(), torch.get_rng_state().tolist()), set()
    for step in loader.steps():
        for batch in step:
            drawn.add((random.random(), float(torch.rand(()))))
            backward(model, batch)
        optimizer.step()
    assert len(drawn) == 12 and before == (random.getstate(), torch.get_rng_state().tolist())


@pytest.mark.parametrize("batch", ["elastic", "wait"])
def test_the_other_modes_have_steps_too(manager, monkeypatch, batch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    model, optimizer, loader = training(manager, DataLoader(Numbers(5), 2), batch, accumulate=2)
    assert batches_by_step(model, optimizer, loader.steps()) == [[[0, 1], [2, 3]], [[4]]]


@pytest.mark.parametrize("as_function", [False, True])
def test_the_position_of_an_earlier_release_keeps_its_order(manager, as_function):
    def make_loader(rank, ranks):
        return DataLoader(Numbers(20), 2, sampler=DistributedSampler(Numbers(20), ranks, rank, seed=5))

    model, optimizer, loader = training(manager, make_loader if as_function else make_loader(0, 3))
    manager.load_progress(manager.progress() | {"positions": {"data: all groups, 20 samples, seed 5": 32}})
    stock = [make_loader(rank, 3) for rank in range(3)]
    for one in stock:
        one.sampler.set_epoch(1)
    expected = [[batch.tolist() for batch in step] for step in zip(*stock, strict=True)]
    seen = [batches_by_step(model, optimizer, loader.steps()) for _ in loader.epochs(2)]
    assert seen == [expected[2:]]


@pytest.mark.policy("resumed_with_other_batch")
@pytest.mark.parametrize("change", [{"accumulate": 2}, {"virtual_groups": 3}, {"batch": "wait"}])
def test_a_checkpoint_with_other_steps_is_refused(manager, change):
    *_, loader = training(manager, DataLoader(Numbers(12)), **change)
    layout = {"#data: virtual ranks": 2, "#data: accumulate": 1, "#data: batches": 6}
    manager.load_progress(manager.progress() | {"positions": layout})
    with pytest.raises(
        DataLoopError, match=r"saved with 2 ranks in all \(virtual_groups=2\), accumulate=1 and 6"
    ):
        next(loader.steps())


MISUSES = {
    "clip": "a gradient was changed",
    "step": "optimizer.step.. was called before",
    "break": "left before its end",
    "model.zero_grad": "gradients were cleared",
    "zero in place": "gradients were cleared",
    "late backward": "a backward ran outside",
    "late weigh": "before the backward",
    "set_weight": "step.weigh",
    "allreduce": "step.add",
}


@pytest.mark.parametrize("misuse", MISUSES)
def test_misuses_of_the_inner_loop_are_refused_in_the_first_step(manager, misuse):
    model, optimizer, loader = training(manager, DataLoader(Numbers(4)), virtual_groups=1)
    before = {
        "model.zero_grad": model.zero_grad,
        "zero in place": lambda: model.zero_grad(set_to_none=False),
        "set_weight": lambda: manager.set_weight(3),
        "allreduce": lambda: manager.allreduce(torch.ones(1)),
    }
    after = {"clip": lambda: nn.utils.clip_grad_norm_(model.parameters(), 1e9), "step": optimizer.step}
    with pytest.raises(UnsupportedLoopError, match=MISUSES[misuse]):
        for step in loader.steps():
            for batch in step:
                before.get(misuse, list)()
                backward(model, batch)
                (after | {"late weigh": lambda step=step: step.weigh(2)}).get(misuse, list)()
                if misuse == "break":
                    break
            if misuse == "late backward":
                backward(model, batch)
    assert step.number == 0


def test_a_flat_loop_is_refused_where_it_would_not_be_exact(manager):
    with pytest.raises(DataLoopError, match=r"loader\.steps"):
        next(iter(EpochDataLoader(manager, Numbers(4), batch="constant")))


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        (DataLoader(Numbers(9)), {"batch": "fixed"}, "prepare.batch"),
        (
            DataLoader(Numbers(9)),
            {"batch": "wait", "virtual_groups": 2},
            'virtual_groups needs batch="constant"',
        ),
        (DataLoader(Numbers(9)), {"batch": "constant", "virtual_groups": -1}, "prepare.virtual_groups"),
        (DataLoader(Numbers(9)), {"batch": "constant", "balanse": False}, "balance"),
        (DataLoader(Range(9)), {"batch": "constant"}, r"function \(rank, world_size\)"),
        (lambda *_: iter([1]), {"batch": "constant"}, "in every epoch"),
        (lambda *_: DataLoader(Range(9)), {"batch": "elastic"}, 'remove batch="elastic"'),
        (nn.Linear(1, 1), {"batch": "constant"}, "no loader"),
        (torch.amp.GradScaler, {}, "pass an instance"),
    ],
)
def test_bad_settings_name_the_fix(manager, data, options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        prepare(manager, data, **options)


@pytest.mark.parametrize(
    ("layer", "data", "options", "dealt"),
    [
        (nn.Identity(), DataLoader(Numbers(36), 2), {}, 12),
        (nn.Identity(), DataLoader(Numbers(36), 2), {"split_turns": None}, 3),
        (nn.BatchNorm1d(1), DataLoader(Numbers(36), 2), {}, 3),
        (nn.Identity(), lambda *_: DataLoader(Range(12), 2), {}, 3),
        (nn.Identity(), DataLoader(Numbers(36), 2), {"on_death": "skip"}, 3),
    ],
    ids=["map-style", "not asked", "buffers", "stream", "short steps"],
)
def test_batches_are_dealt_one_by_one_where_the_result_allows(manager, layer, data, options, dealt):
    model = nn.Sequential(nn.Linear(1, 1), layer)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    model, optimizer, loader = prepare(
        manager, model, optimizer, data, batch="constant", accumulate=4, **{"split_turns": True} | options
    )
    assert list(map(len, batches_by_step(model, optimizer, loader.steps()))) == [12, 6]
    assert manager.last_outcome.micro_batches == dealt


def test_loaders_with_different_accumulation_share_a_manager(manager):
    model, optimizer, first = training(manager, DataLoader(Numbers(6)), accumulate=2)
    second = EpochDataLoader(
        manager, Numbers(9), shuffle=False, batch="constant", accumulate=3, name="second"
    )
    assert batches_by_step(model, optimizer, first.steps()) == [[[0], [3], [1], [4], [2], [5]]]
    assert batches_by_step(model, optimizer, second.steps()) == [
        [[0], [3], [6], [1], [4], [7], [2], [5], [8]]
    ]
