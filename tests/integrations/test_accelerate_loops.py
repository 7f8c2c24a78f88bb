"""Accelerate loops that were written without torchft_plus in mind, in one process."""

import json
import os

import accelerate
import pytest
import torch
from accelerate.utils import GradientAccumulationPlugin
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from lighthouse.common import policy
from lighthouse.common.reservations import Code, Reservation
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Head, SettingsError, UnsupportedLoopError
from torchft_plus.integrations.accelerate import Accelerator
from torchft_plus.scripting.loaders.epochs import DataLoopError

POINTS = torch.randn(22, 4, generator=torch.Generator().manual_seed(0))


def forget_accelerate_state():
    accelerate.state.AcceleratorState._reset_state(True)
    accelerate.state.GradientState._reset_state()


@pytest.fixture
def start(monkeypatch, tmp_path):
    """Returns a function that ends the last job, and returns the ``Accelerator`` of a new one."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    monkeypatch.setenv("REPLICA_ID", "replica_0")
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    ends = []

    def end():
        while ends:
            ends.pop()()
        forget_accelerate_state()

    def start(**options):
        end()
        monkeypatch.setattr(
            "torchft_plus.integrations.common.job._trained", {}
        )  # A port may be given out again.
        lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1)
        ends.append(lighthouse.shutdown)
        monkeypatch.setenv("TORCHFT_LIGHTHOUSE", lighthouse.address())
        accelerator = Accelerator(cpu=True, **options)
        ends.append(accelerator._job.manager.shutdown)
        return accelerator

    yield start
    end()


def prepare(accelerator, data=None, norm=False, shuffle=False):
    torch.manual_seed(3)
    model = nn.Sequential(nn.Linear(4, 3), *[nn.BatchNorm1d(3)] * norm, nn.Linear(3, 1))
    loader = DataLoader(TensorDataset(POINTS) if data is None else data, batch_size=2, shuffle=shuffle)
    return accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.9), loader)


def train_on(accelerator, model, optimizer, batch):
    with accelerator.accumulate(model):
        accelerator.backward(loss := model(batch[0]).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    return loss.detach()


def weights(accelerator, model):
    return {name: one.clone() for name, one in accelerator.unwrap_model(model).state_dict().items()}


def events(kind):
    with open("replica_0.0.jsonl") as file:
        return [event for event in map(json.loads, file) if event["kind"] == kind]


def across_epochs(steps):
    return {"gradient_accumulation_plugin": GradientAccumulationPlugin(steps, sync_with_dataloader=False)}


@pytest.mark.feature("Accumulation across epochs", "accelerate")
@pytest.mark.parametrize("batch", ["elastic", "wait", "constant"])
def test_accumulation_across_epochs_gives_the_stock_weights_after_each_epoch(start, batch):
    def train(accelerator, first=0, is_flat=True):
        model, optimizer, loader = prepare(accelerator)
        if first:
            accelerator.load_state(f"epoch-{first - 1}")
        for epoch in range(first, 5):
            for one in loader if is_flat else ():
                train_on(accelerator, model, optimizer, one)
            for step in () if is_flat else loader.steps():
                for one in step:
                    accelerator.backward(model(one[0]).square().mean())
                optimizer.step()
            accelerator.save_state(f"epoch-{epoch}")
            yield weights(accelerator, model)

    expected = list(train(accelerate.Accelerator(cpu=True, **across_epochs(4))))
    for first in (0, 2):
        accelerator = start(batch=batch, **across_epochs(4))
        found = list(train(accelerator, first, is_flat=batch != "constant"))
        torch.testing.assert_close(found, expected[first:], rtol=0, atol=1e-6)
        assert accelerator.completed_steps == 5 * 11 // 4


@pytest.mark.parametrize("batch", [None, "elastic"])
def test_a_shuffled_loader_has_the_stock_order(start, batch):
    def train(accelerator):
        model, optimizer, loader = prepare(accelerator, shuffle=True)
        for _ in range(2):
            for one in loader:
                train_on(accelerator, model, optimizer, one)
        return weights(accelerator, model)

    config = accelerate.DataLoaderConfiguration(use_seedable_sampler=True)
    expected = train(accelerate.Accelerator(cpu=True, dataloader_config=config))
    torch.testing.assert_close(train(start(batch=batch, dataloader_config=config)), expected)


class Stream(IterableDataset):
    def __iter__(self):
        return zip(POINTS)


@pytest.mark.parametrize(("steps", "data", "cause"), [(2, Stream(), "a stream"), (12, None, "there are 11")])
def test_accumulation_across_epochs_refuses(start, steps, data, cause):
    with pytest.raises(DataLoopError, match=f"sync_with_dataloader=False.*{cause}"):
        prepare(start(**across_epochs(steps)), data)


def test_skipping_batches_after_load_state_is_explained(start):
    accelerator = start()
    model, optimizer, loader = prepare(accelerator)
    train_on(accelerator, model, optimizer, next(iter(loader)))
    accelerator.save_state("saved")
    with pytest.raises(DataLoopError, match="gradient_accumulation_steps"):
        list(loader)
    accelerator = start()
    *_, loader = prepare(accelerator)
    accelerator.load_state("saved")
    with pytest.raises(DataLoopError, match=r"load_state\(\) has already skipped"):
        list(loader)


def test_a_registered_object_is_sent_with_the_opening_code_of_the_epoch_but_without_the_batch(start):
    accelerator, totals = start(), nn.Module()
    model, optimizer, loader = prepare(accelerator)
    totals.register_buffer("count", torch.zeros(()))
    totals.state_dict = lambda: {"count": totals.count.item()}
    accelerator.register_for_checkpointing(totals)
    sent = []
    for _ in loader.epochs(2):
        totals.count += 100
        for batch in loader:
            totals.count += 1
            sent.append(accelerator.manager.state.snapshot_of_boundary().trees["Module state"]["count"])
            train_on(accelerator, model, optimizer, batch)
    assert sent == [*range(100, 111), *range(211, 222)]


def test_a_past_epoch_has_one_batch_that_changes_nothing(start):
    def train(accelerator, stops):
        (model, optimizer, loader), ema = prepare(accelerator, norm=True), nn.Linear(4, 3)
        accelerator.register_for_checkpointing(ema)
        if not stops:
            # This gives the state of a restarted group that has just fetched step 25, and begins at epoch 0.
            accelerator.load_state("saved")
            loader._loader._loop_epoch = 0
            loader._loader._begin_step()
        batches = []
        for _ in range(3):
            batches.append(0)
            for batch in loader:
                train_on(accelerator, model, optimizer, batch)
                ema.weight.data.lerp_(model.module[0].weight.data, 0.1)
                batches[-1] += 1
                if accelerator.completed_steps == stops:
                    accelerator.save_state("saved")
        return batches, weights(accelerator, model) | {"ema": ema.weight}

    (whole, expected), (resumed, found) = train(start(), 25), train(start(), None)
    assert (whole, resumed) == ([11, 11, 11], [1, 1, 8])
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert ["loader.epochs(n)" in event["text"] for event in events("warning")] == [True]


@pytest.mark.parametrize(
    ("asked", "folder"),
    [
        ("checkpoint-1", "checkpoint-41"),
        ("step_0001", "step_0041"),
        ("batch-4", "batch-4-step-41"),
        ("epoch_1", "epoch_1-step-41"),
        ("latest", "latest"),
    ],
)
def test_a_writer_that_has_missed_steps_overwrites_no_other_step(start, asked, folder):
    for missed in (0, 40):
        accelerator = start()
        model, optimizer, loader = prepare(accelerator)
        accelerator.register_for_checkpointing(nn.Linear(1, 1))
        accelerator._job.manager.restore_commit(Head(missed))
        train_on(accelerator, model, optimizer, next(iter(loader)))
        written = accelerator.save_state(asked)
    steps = {}
    for name in filter(os.path.isdir, os.listdir()):
        with open(f"{name}/torchft_plus.json") as file:
            steps[name] = json.load(file)["step"]
    assert written.name == folder and steps == {asked: 1} | {folder: 41}
    assert len(events("own_counter")) == (asked != folder)
    assert known_codes() == ["own_counter"] * (asked != folder and not folder.endswith("-step-41"))


def known_codes():
    return [warning["code"] for warning in events("warning") if warning.get("known")]


@pytest.mark.policy("own_counter")
@pytest.mark.parametrize(
    ("logged", "codes"), [((1, 1, 1), []), ((1, 2, 3), ["own_counter"])], ids=["epoch", "counter"]
)
def test_a_wrong_counter_is_known_once_the_script_has_logged_at_it_twice(start, logged, codes):
    accelerator = start()
    model, optimizer, loader = prepare(accelerator)
    accelerator._job.manager.restore_commit(Head(40))
    for step, batch in zip(logged, loader, strict=False):
        train_on(accelerator, model, optimizer, batch)
        accelerator.log({"loss": 0.0}, step=step)
    assert len(events("own_counter")) == 1 and known_codes() == codes
    reservations = [Reservation(Code(code), "", is_known=True) for code in codes]
    assert policy.unaccepted(reservations, accelerator._job.services.differences.accepted) == codes


def warm_up(accelerator, model):
    with accelerator.manager.warm_up(model):
        model(POINTS).sum().backward()


def register_values(accelerator, _):
    accelerator.manager.state.register_values("counter", dict, print)


def register_functions(accelerator, _):
    accelerator.manager.register_state_dict_fn("counter", print, dict)


@pytest.mark.parametrize(
    ("use", "is_trusted"),
    [
        (warm_up, False),
        (lambda accelerator, _: accelerator.manager.is_writer(), False),
        (lambda accelerator, _: accelerator.manager.current_step(), True),
        (lambda accelerator, _: accelerator.manager.last_commit(), True),
        (register_values, True),
        (register_functions, True),
    ],
    ids=["warm_up", "is_writer", "current_step", "last_commit", "register_values", "register_state_dict_fn"],
)
def test_the_end_of_a_loop_is_trusted_only_if_the_script_can_know_the_step(start, use, is_trusted):
    accelerator = start()
    model, optimizer, loader = prepare(accelerator)
    use(accelerator, model)
    accelerator.manager.restore_commit(Head(40))
    train_on(accelerator, model, optimizer, next(iter(loader)))
    if is_trusted:
        accelerator.end_training()
    else:
        with pytest.raises(UnsupportedLoopError, match="counted 1 steps"):
            accelerator.end_training()
    assert len(events("own_counter")) == (not is_trusted)


def test_a_script_that_resumes_through_the_manager_has_missed_no_steps(start):
    accelerator = start()
    model, optimizer, loader = prepare(accelerator)
    accelerator.manager.load_state_dict({"step": 40, "batches_committed": 40})
    train_on(accelerator, model, optimizer, next(iter(loader)))
    accelerator.end_training()
    assert not events("own_counter") and accelerator.completed_steps == 41


@pytest.mark.parametrize(
    ("use", "asked", "folder"),
    [
        (warm_up, "checkpoint-1", "checkpoint-41"),
        (lambda accelerator, _: accelerator.completed_steps, "checkpoint-1", "checkpoint-41"),
        (lambda accelerator, _: accelerator.completed_steps, "slot-0", "slot-0"),
    ],
    ids=["warm_up", "completed_steps", "rotating"],
)
def test_reading_a_property_does_not_let_a_counter_overwrite_a_checkpoint(start, use, asked, folder):
    for missed in (0, 40):
        accelerator = start()
        model, optimizer, loader = prepare(accelerator)
        use(accelerator, model)
        accelerator.manager.restore_commit(Head(missed))
        train_on(accelerator, model, optimizer, next(iter(loader)))
        written = accelerator.save_state(asked)
    assert written.name == folder and len(events("own_counter")) == (asked != folder)


def test_tracker_arguments_that_cannot_be_sent_are_refused_in_a_group_that_lacks_them(start):
    accelerator = start(log_with="tensorboard", project_dir=".")
    model, optimizer, loader = prepare(accelerator)
    accelerator.init_trackers("run", init_kwargs={"wandb": {"settings": object()}})
    batches = iter(loader)
    train_on(accelerator, model, optimizer, next(batches))
    accelerator._tracker_arguments._own = None  # As in a group that is not the first writer.
    with pytest.raises(SettingsError, match="call it on every process"):
        next(batches)


def test_a_writer_without_trackers_warns_and_continues(start):
    accelerator = start(log_with="tensorboard", project_dir=".")
    accelerator.get_tracker("tensorboard", unwrap=True).add_images("samples", POINTS)
    accelerator.log({"loss": 1.0})
    accelerator.end_training()
    assert ["init_trackers" in event["text"] for event in events("warning")] == [True]
