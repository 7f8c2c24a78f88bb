"""A script with ``skip_data`` equals the plain loop that drops the same batches, also across epochs and after a resume."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import torchft_plus as ft
from lighthouse.common import exit_status
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.data.randomness.seeding import generators_kept
from torchft_plus.core.manager.end.process_end import status_after

RANKS = 2
STEPS_PER_EPOCH = 4
EPOCHS = 3


class Rows:
    """Each row is its index. The one at ``bad`` cannot be loaded."""

    def __init__(self, bad=None):
        self.bad = bad

    def __len__(self):
        return RANKS * STEPS_PER_EPOCH

    def __getitem__(self, index):
        if index == self.bad:
            raise KeyError("a bad row")
        return torch.tensor([float(index)])


def parts():
    net = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(net.weight)
    optimizer = torch.optim.SGD(net.parameters(), 1)
    return net, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)


def stock(skipped, has_schedule=True):
    weight = 0.0
    for index in range(EPOCHS * STEPS_PER_EPOCH):
        epoch, step = divmod(index, STEPS_PER_EPOCH)
        if index + 1 not in skipped:
            weight -= (RANKS * step + 0.5) * (0.5**epoch if has_schedule else 1)
    return weight


@pytest.fixture
def lighthouse(monkeypatch, tmp_path):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", str(RANKS))
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))

    @contextmanager
    def start(groups=1):
        with (
            generators_kept(),
            LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=groups) as server,
        ):
            yield server.address()

    return start


@contextmanager
def group(address, index=0, **options):
    manager = ft.Manager(
        ft.ProcessGroupGloo(),
        handle_sigterm=False,
        lighthouse_addr=address,
        replica_id=f"replica_{index}",
        **options,
    )
    try:
        yield manager
    finally:
        manager.shutdown()


def train(manager, loop, rows=None, saved=None, stop=None):
    """Return the weight, or with ``stop`` what a script would save after that step."""
    net, optimizer, scheduler = parts()
    rows = rows or Rows()
    data = DataLoader(rows)
    if loop == "function":

        def data(rank, size):
            return DataLoader(rows, sampler=DistributedSampler(rows, size, rank, shuffle=False))

    model, optimizer, loader = ft.prepare(manager, net, optimizer, data, seed=0)
    if saved is not None:
        for part, state in zip((net, optimizer, scheduler), saved, strict=False):
            part.load_state_dict(state)
        manager.load_progress(saved[-1])
    for _ in loader.epochs(EPOCHS):
        for step in ([batch] for batch in loader) if loop == "flat" else loader.steps():
            optimizer.zero_grad()
            for batch in step:
                model(batch).sum().backward()
            optimizer.step()
            if manager.current_step() == stop:
                return [net.state_dict(), optimizer.state_dict(), scheduler.state_dict(), manager.progress()]
        scheduler.step()
    return net.weight.item()


@pytest.mark.parametrize(("loop", "groups"), [("steps", 1), ("steps", 2), ("function", 2), ("flat", 2)])
def test_a_loader_passes_over_the_steps_also_at_the_ends_of_epochs(lighthouse, loop, groups):
    def run(index):
        with group(address, index, skip_data="1,4-6,10,12") as manager:
            return train(manager, loop)

    with lighthouse(groups) as address, ThreadPoolExecutor(groups) as pool:
        assert list(pool.map(run, range(groups))) == [stock({1, 4, 5, 6, 10, 12})] * groups


@pytest.mark.parametrize("loop", ["steps", "function"])
@pytest.mark.parametrize(("first", "later"), [("2,4-5", ""), ("2", "4-5")], ids=["recorded", "added"])
def test_a_resumed_script_runs_the_end_of_an_epoch_whose_last_step_is_skipped(lighthouse, loop, first, later):
    with lighthouse() as address, group(address, skip_data=first) as manager:
        saved = train(manager, loop, stop=2)
    with lighthouse() as address, group(address, skip_data=later) as manager:
        assert train(manager, loop, saved=saved) == stock({2, 4, 5})
    refusal = pytest.raises(ft.SettingsError, match=r"names step 3, .* resume from one before step 2")
    with refusal, lighthouse() as address, group(address, skip_data="3") as manager:
        train(manager, loop, saved=saved)


@pytest.mark.parametrize("loop", ["steps", "function"])
def test_a_row_that_fails_in_a_second_group_is_named_and_never_loaded_again(lighthouse, loop, caplog):
    def run(index):
        with pytest.raises(KeyError) as caught, group(address, index) as manager:
            train(manager, loop, Rows(bad=3))
        return status_after(caught.value)

    with lighthouse(2) as address, ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(run, range(2))) == [1, exit_status.BAD_DATA]
    assert "in step 2, the batch of virtual rank 1 at position 1 of epoch 0 has failed in" in caplog.text
    with lighthouse() as address, group(address, skip_data="2,6,10") as manager:
        assert train(manager, loop, Rows(bad=3)) == stock({2, 6, 10})


def test_a_constant_batch_never_loads_the_skipped_positions(lighthouse):
    net, optimizer, _ = parts()
    rows = Rows(bad=3)

    def backward(row, count):
        loss = net(row).sum() / count
        loss.backward()
        return loss

    with lighthouse() as address, group(address, skip_data="2,5-6,10") as manager:
        manager.state.register_module("model", net)
        manager.state.register_optimizer("optimizer", optimizer)
        batch = ft.ConstantBatch(
            manager,
            net,
            RANKS,
            load=lambda rank, position: rows[position % STEPS_PER_EPOCH * RANKS + rank],
            count=len,
            backward=backward,
        )
        while manager.current_step() < 8:
            plan = manager.start_step()
            optimizer.zero_grad()
            if batch.run(plan).applied:
                manager.record_or_step([optimizer], optimizer.step)
        assert manager.positions == {"0": 12, "1": 12}
    assert net.weight.item() == stock({2, 5, 6, 10}, has_schedule=False)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.ones(8, 1))


@pytest.mark.parametrize(
    ("steps", "data", "options", "reason"),
    [
        ("2", lambda rank, size: DataLoader(Stream()), {}, "stream"),
        ("2", DataLoader(Rows()), {"batch": "elastic"}, "elastic"),
        ("2-5", DataLoader(Rows()), {}, "whole epoch"),
        ("2", None, {}, "prepared loader"),
    ],
)
def test_a_loop_that_cannot_skip_refuses_the_key(lighthouse, steps, data, options, reason):
    net, optimizer, _ = parts()
    with lighthouse() as address, group(address, skip_data=steps) as manager:
        prepared = data and ft.prepare(manager, net, optimizer, data, seed=0, **options)
        with pytest.raises(ft.SettingsError, match=f"no data can be skipped, because .*{reason}"):
            next(prepared[2].steps()) if prepared else manager.start_step()
