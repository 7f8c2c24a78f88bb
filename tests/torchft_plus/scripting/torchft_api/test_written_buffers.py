"""Non-persistent buffers that a forward writes. The oracle is torch's DDP on two ranks."""

import functools
import json
import re
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from support.small_loops import a_manager, both
from torch import nn
from torch.utils.data import DataLoader

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import prepare
from torchft_plus.core.data.randomness.seeding import generators_kept

pytestmark = pytest.mark.filterwarnings("ignore:`broadcast_buffers` is deprecated")
ROWS = torch.randn(512, 3, generator=torch.Generator().manual_seed(0))
STEPS = 10


class Net(nn.Module):
    def __init__(self, write, has_mask=False):
        super().__init__()
        self.has_mask = has_mask
        if has_mask:  # It comes before the queue, and has its shape.
            self.register_buffer("mask", torch.ones(6, 3), persistent=False)
        self.weight = nn.Parameter(torch.ones(3))
        self.write = write
        self.register_buffer(
            "queue", torch.ones(6) if write is lazy_bank else torch.ones(6, 3), persistent=False
        )
        self.register_buffer("pointer", torch.zeros(1, dtype=torch.long), persistent=False)
        self.register_buffer("table", torch.tensor([1.0, 2.0, 3.0]), persistent=False)

    def forward(self, rows):
        with torch.no_grad():
            earlier = self.write(self, rows * self.weight)
        if self.has_mask:
            earlier = earlier * self.mask
        return ((rows * self.weight * self.table) @ earlier.T).tanh().mean()


def in_place(net, keys):
    earlier = net.queue.clone()
    net.queue.copy_(torch.cat([earlier[2:], keys]))
    return earlier


def through_data(net, keys):
    earlier = net.queue.clone()
    net.queue.data.copy_(torch.cat([earlier[2:], keys]))
    return earlier


def assigned(net, keys):
    earlier = net.queue
    net.queue = torch.cat([earlier[2:], keys])
    return earlier


def lazy_bank(net, keys):
    if net.queue.dim() == 1:
        net.queue = torch.full((6, keys.shape[1]), 0.5)
        net.pointer = torch.zeros(1, dtype=torch.long)
    earlier, start = net.queue.clone(), int(net.pointer)
    net.queue[start : start + 2] = keys
    net.pointer[0] = (start + 2) % 6
    return earlier


def by_some_batches(net, keys):
    return in_place(net, keys) if keys[0, 0] > 0.8 else net.queue.clone()


def filled_once(net, keys):
    if not hasattr(net, "_is_filled"):
        net.queue.fill_(0.25)
        net._is_filled = True
    return net.queue.clone()


def growing(net, keys):
    """A cache whose length depends on the batches, and is remembered."""
    if (length := 7 + int(10 * keys.abs().max())) > getattr(net, "_length", 0):
        net.queue = torch.ones(length, 3)
        net._length = length
    return net.queue[length - 1 : length].reshape(1, 3).clone()


def constant(net, keys):
    return net.queue.clone()


WRITES = [in_place, through_data, assigned, lazy_bank, by_some_batches]


@functools.cache
def stock(write, accumulate=1, broadcast_buffers=True):
    store = dist.HashStore()

    def run(rank):
        group = dist.ProcessGroup(store, rank, 2)
        backend = dist.ProcessGroupGloo(store, rank, 2, timedelta(seconds=30))
        group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, backend)
        group._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
        net = Net(write)
        model = nn.parallel.DistributedDataParallel(
            net, process_group=group, broadcast_buffers=broadcast_buffers
        )
        optimizer, batches = torch.optim.SGD(net.parameters(), 0.1), iter(ROWS[rank::2].split(2))
        for _ in range(STEPS):
            for _ in range(accumulate - 1):
                with model.no_sync():
                    (model(next(batches)) / accumulate).backward()
            (model(next(batches)) / accumulate).backward()
            optimizer.step()
            optimizer.zero_grad()
        return net.weight.detach()

    with ThreadPoolExecutor(2) as pool:
        first, _ = pool.map(run, range(2))
    return first


def train(manager, write, steps=STEPS, after_step=lambda: None, has_mask=False, **options):
    net = Net(write, has_mask)
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    try:
        model, optimizer, loader = prepare(manager, net, optimizer, DataLoader(ROWS, 2), seed=0, **options)
        for step in loader.steps(100):
            for rows in step:
                (model(rows) / options.get("accumulate", 1)).backward()
            optimizer.step()
            optimizer.zero_grad()
            after_step()
            if manager.current_step() >= steps:
                break
    finally:
        manager.shutdown()
    assert list(net.state_dict()) == ["weight"]
    return net.weight.detach()


def alone(write, **options):
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        return train(a_manager(lighthouse), write, batch="constant", groups=1, virtual_groups=2, **options)


@pytest.fixture
def reservations(monkeypatch, tmp_path):
    def read():
        lines = [line for path in tmp_path.glob("*.jsonl") for line in path.read_text().splitlines()]
        return " ".join(filter(None, (json.loads(line).get("reservation") for line in lines)))

    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    with generators_kept():
        yield read


def test_the_broadcast_matters():
    for write in WRITES:
        assert not torch.allclose(stock(write), stock(write, broadcast_buffers=False), atol=1e-3)


@pytest.mark.variants(ci=1, long=3)
@pytest.mark.parametrize("write", [*WRITES, filled_once])
def test_two_groups(write, reservations):
    weights = both(lambda manager, _: train(manager, write, batch="wait", groups=2, accumulate=2))
    torch.testing.assert_close(weights, [stock(write, 2)] * 2)
    assert not reservations()


@pytest.mark.variants(ci=3)
@pytest.mark.parametrize("write", [*WRITES, filled_once])
def test_one_group_computes_both_ranks(write, reservations):
    torch.testing.assert_close(alone(write, accumulate=2), stock(write, 2))
    assert not reservations()


@pytest.mark.variants(ci=1, long=2)
@pytest.mark.parametrize("masked", [0, 1])
@pytest.mark.parametrize("write", [in_place, constant])
def test_only_one_group_has_a_mask(write, masked, reservations):
    def run(manager, group):
        return train(manager, write, has_mask=group == masked, batch="wait", groups=2)

    torch.testing.assert_close(both(run), [stock(write)] * 2)
    assert not reservations()


def counters_of(names):
    """Return the buffers with these names after three steps, in each of which a group adds 1 or 2 to them."""

    def run(manager, group):
        layer = nn.Linear(3, 1)
        for name in names[group]:
            layer.register_buffer(name, torch.zeros(2), persistent=False)

        def count(*_):
            for buffer in layer.buffers():
                buffer.add_(group + 1)

        layer.register_forward_pre_hook(count)
        model, optimizer, loader = prepare(
            manager,
            layer,
            torch.optim.SGD(layer.parameters(), 0.1),
            DataLoader(ROWS, 2),
            batch="wait",
            groups=2,
        )
        for step in loader.steps(3):
            for rows in step:
                model(rows).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        return {name: buffer.tolist() for name, buffer in layer.named_buffers()}

    return both(run)


def test_more_buffers_than_one_round_can_propose_in_another_order(reservations):
    names = [f"counter_{number}" for number in range(150)]
    assert counters_of([names, names[::-1]]) == [{name: [3, 3] for name in names}] * 2


def test_a_written_buffer_that_a_group_lacks_keeps_its_value(reservations):
    found = counters_of([["shared"], ["own", "shared"]])
    assert found == [{"shared": [3, 3]}, {"own": [6, 6], "shared": [3, 3]}]


def test_a_written_buffer_beside_a_group_that_has_none(reservations):
    assert counters_of([[], ["own"]]) == [{}, {"own": [6, 6]}]


def test_a_cache_that_grows_stays_with_its_length(reservations):
    weights = both(lambda manager, _: train(manager, growing, batch="wait", groups=2))
    expected = stock(growing, broadcast_buffers=False)
    torch.testing.assert_close([*weights, alone(growing)], [expected] * 3)


def test_a_queue_with_a_plain_pointer_is_named_once_a_group_stands_in(reservations):
    def write(net, keys):
        net._start = (getattr(net, "_start", 0) + 2) % 6
        net.queue[net._start : net._start + 2] = keys
        return net.queue.clone()

    alone(write)
    assert "'queue'" in reservations()


@pytest.mark.variants(ci=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("write", "batch", "replays"),
    [(lazy_bank, "constant", True), (through_data, "constant", False), (by_some_batches, "wait", False)],
)
def test_a_restart_changes_nothing(write, batch, replays, reservations):
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse, ThreadPoolExecutor(1) as pool:

        def run(group, steps):
            manager = a_manager(lighthouse, group, least=2)
            if not replays:
                manager.state.register_state_dict("no replay", dict, lambda _: None)
            return train(manager, write, steps, batch=batch, groups=2)

        staying = pool.submit(run, 0, STEPS)
        run(1, 4)
        weights = [run(1, STEPS), staying.result(60)]
    torch.testing.assert_close(weights, [stock(write)] * 2)
    assert not reservations()


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(("write", "gains_mask"), [(assigned, True), (lazy_bank, False)])
def test_an_autosave_has_the_buffers(write, gains_mask, tmp_path, monkeypatch, reservations):
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", str(tmp_path / "autosave"))
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE_EVERY_S", "0.001")
    steps = []

    def interrupt():
        steps.append(None)
        if len(steps) == 7:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        alone(write, after_step=interrupt)
    torch.testing.assert_close(alone(write, after_step=interrupt, has_mask=gains_mask), stock(write))
    assert re.fullmatch(r"the job resumed by itself from step \d", reservations())


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(("write", "quiet_from"), [(constant, 1), (filled_once, 19)])
def test_a_constant_causes_no_traffic(write, quiet_from, monkeypatch):
    def run(manager, _):
        posted = []

        def count():
            posted.append(len(manager.attached[0]._buffer_operations))

        train(manager, write, 22, after_step=count, batch="wait", groups=2)
        return posted

    for posted in both(run):
        assert write is constant or posted[0]
        assert not any(posted[quiet_from:])
