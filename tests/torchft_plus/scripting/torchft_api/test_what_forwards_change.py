"""Flags and values that a forward sets, after a failure and after a resume. The oracle is one plain model for each rank."""

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.small_loops import a_manager
from torch import nn
from torch.utils.data import DataLoader

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import prepare
from torchft_plus.core.data.randomness.seeding import generators_kept
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import Ended
from torchft_plus.core.state.lost_state import LostState

ROWS = torch.randn(512, 3, generator=torch.Generator().manual_seed(0))
OUTSIDE = {}


class Net(nn.Module):
    def __init__(self, change):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(3))
        self.inner = nn.Identity()
        self.inner.mask = 1.0
        self.change = change
        self.is_ready = False
        self.normalizer = 2.0
        self.register_buffer("calls", torch.ones(()), persistent=False)

    def forward(self, rows):
        self.change(self, rows)
        errors = self.inner(rows * self.inner.mask) @ self.weight
        return errors.square().sum() / self.normalizer * OUTSIDE.get(self, 1.0)


def normalize(net, rows):
    net.normalizer = 0.9 * net.normalizer + 0.1 * int((rows > 0).sum())


def once(effect):
    def change(net, rows=None):
        if not net.is_ready:
            effect(net)
            net.is_ready = True

    return change


EFFECTS = {
    "gradient hook": lambda net: net.weight.register_hook(lambda gradient: gradient * 0.5),
    "module hook": lambda net: net.inner.register_forward_hook(lambda module, inputs, output: output * 2),
    "method": lambda net: setattr(net.inner, "forward", lambda rows: rows * 2),
    "tensor": lambda net: setattr(net.inner, "mask", torch.tensor([1.0, 0.0, 1.0])),
    "outside": lambda net: OUTSIDE.update({net: 2.0}),
    "weights": lambda net: net.weight.data.mul_(0.5),
}


def nothing(*_):
    pass


def stock(change, ranks, steps, between=nothing):
    nets = [Net(change) for _ in range(ranks)]
    for step in range(steps):
        for rank, net in enumerate(nets):
            between(net, step)
            net.zero_grad()
            net(ROWS[rank::ranks][2 * step : 2 * step + 2]).backward()
        for net in nets:
            net.weight.data -= 0.01 * sum(one.weight.grad for one in nets) / ranks
    return nets[0].weight


def train(manager, change, steps, between=nothing, folder=None, flat=False, **options):
    net = Net(change)
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    model, optimizer, loader = prepare(manager, net, optimizer, DataLoader(ROWS, 2), seed=0, **options)
    try:
        if folder:
            manager.load_checkpoint(folder)
        for step in ([rows] for rows in loader) if flat else loader.steps(10**6):
            between(net, manager.current_step())
            for rows in step:
                model(rows).backward()
            optimizer.step()
            optimizer.zero_grad()
            if manager.current_step() >= steps:
                break
        if folder:
            manager.save_checkpoint(folder)
    finally:
        manager.shutdown()
    return net.weight


@pytest.fixture
def reservations(monkeypatch, tmp_path):
    def read():
        lines = [line for path in tmp_path.glob("*.jsonl") for line in path.read_text().splitlines()]
        return " ".join(filter(None, (json.loads(line).get("reservation") for line in lines)))

    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    with generators_kept():
        yield read


@contextlib.contextmanager
def alone():
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        yield a_manager(lighthouse)


def resumed(folder, change, between=nothing):
    for steps in (6, 9):
        with alone() as manager:
            weight = train(manager, change, steps, between, folder / "saved", batch="constant", groups=1)
    return weight


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize("effect", EFFECTS)
def test_what_the_first_forward_sets_up_happens_once_in_a_resumed_job(effect, tmp_path, reservations):
    change = once(EFFECTS[effect])
    torch.testing.assert_close(resumed(tmp_path, change), stock(change, 1, 9))
    assert bool(reservations()) == (effect == "weights")


@pytest.mark.parametrize("effect", ["gradient hook", "tensor"])
def test_a_later_flag_stays_with_its_effect(effect, tmp_path, reservations):
    def between(net, step):
        if step >= 3:
            once(EFFECTS[effect])(net)

    torch.testing.assert_close(resumed(tmp_path, nothing, between), stock(nothing, 1, 9, between))
    assert not reservations()


@pytest.mark.parametrize("effect", ["gradient hook", "outside"])
def test_an_effect_that_a_resumed_job_may_lack_is_named(effect, tmp_path, reservations):
    resumed(tmp_path, nothing, lambda net, step: step == 3 and once(EFFECTS[effect])(net))
    assert "'is_ready'" in reservations()


def test_a_flag_travels_although_lightning_puts_forward_back_on_the_instance(tmp_path, reservations):
    def change(net, rows):
        net.forward = net.forward
        once(EFFECTS["weights"])(net)

    torch.testing.assert_close(resumed(tmp_path, change), stock(change, 1, 9))


def test_a_flag_travels_although_a_submodule_has_filled_a_cache_earlier(tmp_path, reservations):
    def fill(net, rows):
        if not torch.is_tensor(net.inner.mask):
            EFFECTS["tensor"](net)

    def between(net, step):
        if step >= 3:
            once(EFFECTS["weights"])(net)

    torch.testing.assert_close(resumed(tmp_path, fill, between), stock(fill, 1, 9, between))


def test_a_set_up_that_changes_the_weights_again_is_named(tmp_path, reservations):
    resumed(tmp_path, once(lambda net: [EFFECTS[name](net) for name in ("gradient hook", "weights")]))
    assert "'is_ready'" in reservations()


def test_a_tensor_that_a_resumed_job_computes_from_another_batch_is_named(tmp_path, reservations):
    def calibrate(net, rows):
        if not net.is_ready:
            net.mean, net.is_ready = rows.mean(0), True
        rows -= net.mean

    resumed(tmp_path, calibrate)
    assert "'is_ready'" in reservations()


def remember(net, rows):
    net.hidden = getattr(net, "hidden", rows).detach() * net.weight


def reset(net, step):
    if step == 4:
        net.normalizer = 5.0


@pytest.mark.variants(ci=1)
@pytest.mark.each_row_once
@pytest.mark.slow
@pytest.mark.parametrize("change", [normalize, once(EFFECTS["gradient hook"])], ids=["value", "flag"])
@pytest.mark.parametrize(
    "options",
    [{"batch": "constant", "balance": False}, {"batch": "wait", "flat": True}],
    ids=["constant", "wait"],
)
def test_a_restart_changes_nothing(change, options, reservations, monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse, ThreadPoolExecutor(1) as pool:

        def run(group, steps):
            manager = a_manager(lighthouse, group, least=2)
            manager.state.register_state_dict("no replay", dict, nothing)
            return train(manager, change, steps, reset, **options)

        staying = pool.submit(run, 0, 14)
        run(1, 6)
        weights = [run(1, 14), staying.result(60)]
    torch.testing.assert_close(weights, [stock(change, 2, 14, reset)] * 2)
    assert not reservations()


@pytest.mark.policy("state_not_restored")
@pytest.mark.slow
def test_a_returning_group_stays_out_only_if_it_lacks_declared_state(reservations, monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse, ThreadPoolExecutor(1) as pool:

        def run(group, steps, *lost):
            manager = a_manager(lighthouse, group, least=2)
            job_of(manager).resuming.lost_on_return += lost
            return train(manager, nothing, steps, balance=False)

        staying = pool.submit(run, 0, 14)
        run(1, 6)
        with pytest.raises(Ended) as ended:
            run(1, 14, LostState("a counter", "Register it", is_declared=True))
        weights = [run(1, 14, LostState("a cache", "Register it")), staying.result(60)]
    assert ended.value.code == 80 and "lacks a counter. Register it" in ended.value.reason
    torch.testing.assert_close(weights, [stock(nothing, 2, 14)] * 2)
    assert reservations() == "a restarted group lacked a cache"


@pytest.mark.variants(ci=4)
@pytest.mark.parametrize("virtual_groups", [1, 2])
@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("normalizer", lambda net, rows: setattr(net, "normalizer", net.normalizer + rows.abs().mean())),
        ("hidden", remember),
        ("calls", lambda net, rows: setattr(net, "calls", torch.ones(net.calls.numel() + 1))),
        ("_count", lambda net, rows: setattr(net, "_count", getattr(net, "_count", 0) + 1)),
    ],
)
def test_what_cannot_be_carried_is_named_once_a_group_stands_in(name, change, virtual_groups, reservations):
    with alone() as manager:
        train(manager, change, 4, batch="constant", groups=1, virtual_groups=virtual_groups)
    assert (repr(name) in reservations()) == (virtual_groups == 2)


@pytest.mark.parametrize("is_saved", [True, False])
def test_a_checkpoint_without_the_schedulers_entry_loads(is_saved, tmp_path, reservations, monkeypatch):
    def run():
        with alone() as manager:
            net = Net(nothing)
            optimizer = torch.optim.SGD(net.parameters(), 0.01)
            scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
            model, optimizer, _ = prepare(manager, net, optimizer, scheduler)
            manager.state.register_values(
                "own", lambda: scheduler.state_dict() if is_saved else {}, scheduler.load_state_dict
            )
            manager.load_checkpoint(tmp_path / "saved")
            model(ROWS).backward()
            optimizer.step()
            scheduler.step()
            manager.save_checkpoint(tmp_path / "saved")
            manager.shutdown()
            return scheduler.last_epoch

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("torchft_plus.scripting.watch.objects.register_schedulers", nothing)
        run()
    assert [run(), run()] == ([2, 3] if is_saved else [1, 2])
    assert ("StepLR" in reservations()) != is_saved
