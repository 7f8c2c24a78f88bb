"""Gradient spikes with real Managers, against plain torch. The groups are threads."""

from __future__ import annotations

import copy
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

import torchft_plus as ft
from lighthouse.common import exit_status
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.reduce.finite import norm_of

GROUPS, STEPS, BAD = 3, 15, 12
ROWS = torch.randn(STEPS, GROUPS, 16, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def loss_of(model, rows):
    return (model(rows) - rows.sum(1, keepdim=True)).square().mean()


def plain(model, factor):
    """``factor(step, shard)`` multiplies a batch's loss. None leaves the batch out."""
    model = copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), 1e-4, momentum=0.9)
    for step in range(STEPS):
        factors = {microbatch: factor(step, microbatch) for microbatch in range(GROUPS)}
        if losses := [
            one * loss_of(model, ROWS[step, microbatch]) for microbatch, one in factors.items() if one
        ]:
            optimizer.zero_grad()
            torch.stack(losses).mean().backward()
            optimizer.step()
    return model.weight


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Returns a function that runs ``train(manager, group)`` in all groups. It returns their results and the spikes."""
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))

    def run_groups(train, **options):
        def main(group):
            place = {"lighthouse_addr": lighthouse.address(), "replica_id": f"replica_{group}"}
            manager = ft.Manager(ft.ProcessGroupGloo(), rank=0, world_size=1, **place, **options)
            try:
                return train(manager, group)
            except SystemExit as ended:
                return ended.code
            finally:
                manager.shutdown()

        server = LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=GROUPS)
        with server as lighthouse, ThreadPoolExecutor(GROUPS) as pool:
            results = list(pool.map(main, range(GROUPS)))
        lines = [
            line
            for path in sorted(tmp_path.glob("replica_*.jsonl"))
            for line in path.read_text().splitlines()
        ]
        return results, [event for event in map(json.loads, lines) if event["kind"] == "spike"]

    return run_groups


@pytest.mark.slow
@pytest.mark.parametrize("on_spike", ["report", "skip", "off"])
def test_an_elastic_batch_loses_the_spike_only_with_skip(run, on_spike):
    start = nn.Linear(4, 1).double()

    def train(manager, group):
        model = copy.deepcopy(start)
        wrapped, optimizer = ft.prepare(
            manager, model, torch.optim.SGD(model.parameters(), 1e-4, momentum=0.9)
        )
        for step in range(STEPS):
            optimizer.zero_grad()
            ((1e3 if (step, group) == (BAD, 1) else 1) * loss_of(wrapped, ROWS[step, group])).backward()
            optimizer.step()
        return model.weight

    weights, spikes = run(train, on_spike=on_spike)
    bad = None if on_spike == "skip" else 1e3
    for weight in weights:
        torch.testing.assert_close(weight, plain(start, lambda *at: bad if at == (BAD, 1) else 1))
    actions = {"report": ["applied"], "skip": ["dropped"], "off": []}[on_spike]
    assert [(one["step"], one["action"]) for one in spikes] == [(BAD + 1, action) for action in actions]


@pytest.mark.slow
@pytest.mark.each_row_once
@pytest.mark.parametrize("exact_sums", [False, True])
@pytest.mark.parametrize("cause", ["host", "data"])
def test_a_constant_batch_tells_a_faulty_host_from_bad_data(run, cause, exact_sums):
    start = nn.Linear(4, 1).double()

    def train(manager, group):
        model = copy.deepcopy(start)
        optimizer = torch.optim.SGD(model.parameters(), 1e-4, momentum=0.9)
        manager.state.register_module("model", model)
        manager.state.register_optimizer("optimizer", optimizer)

        def backward(at, count):
            is_spike = at[0] == BAD and (group if cause == "host" else at[1]) == 1
            (loss := (1e3 if is_spike else 1) * loss_of(model, ROWS[at]) / count).backward()
            return loss

        batch = ft.ConstantBatch(
            manager,
            model,
            GROUPS,
            load=lambda microbatch, step: (step, microbatch),
            count=len,
            backward=backward,
            balance=False,
        )
        while manager.current_step() < STEPS:
            plan = manager.start_step()
            optimizer.zero_grad()
            if batch.run(plan).applied:
                manager.record_or_step([optimizer], optimizer.step)
        return model.weight

    weights, spikes = run(train, on_spike="skip", exact_sums=exact_sums)
    if cause == "host":
        assert weights.pop(1) == exit_status.FAILED_AUDIT
    for weight in weights:
        torch.testing.assert_close(
            weight, plain(start, lambda step, _: None if (cause, step) == ("data", BAD) else 1)
        )
    assert [one["action"] for one in spikes] == ["recomputed" if cause == "host" else "skipped"]


def test_diloco_drops_the_window_of_a_group_whose_outer_gradient_spikes(run):
    start = nn.Linear(4, 1).double()

    def train(manager, group):
        model = copy.deepcopy(start)
        inner, outer = (
            torch.optim.SGD(model.parameters(), 1e-4),
            torch.optim.SGD(model.parameters(), 1, momentum=0.9),
        )
        with ft.DiLoCo(manager, [model], inner, outer, sync_every=1):
            for step in range(STEPS):
                inner.zero_grad()
                ((1e3 if (step, group) == (BAD, 1) else 1) * loss_of(model, ROWS[step, group])).backward()
                inner.step()
        return model.weight

    weights, spikes = run(train, on_spike="skip")
    for weight in weights:
        torch.testing.assert_close(weight, plain(start, lambda *at: None if at == (BAD, 1) else 1))
    assert [one["action"] for one in spikes] == ["dropped"]


def test_the_history_is_saved_with_the_progress(manager, tmp_path):
    model = nn.Linear(4, 1).double()
    assert "spike_history" not in manager.progress()
    manager.load_progress(manager.progress() | {"spike_history": [20, 1e-6, 0.0, 0]})
    wrapped, optimizer = ft.prepare(manager, model, torch.optim.SGD(model.parameters(), 1e-4))
    optimizer.zero_grad()
    loss_of(wrapped, ROWS[0, 0]).backward()
    optimizer.step()
    assert manager.progress()["spike_history"] == [21, 1e-6, 0.0, 1]


@pytest.mark.parametrize(("wraps", "named"), [(True, "check_finite=False"), (False, "manager.allreduce")])
def test_skip_is_refused_where_no_gradient_can_be_left_out(run, wraps, named):
    def train(manager, group):
        model = nn.Linear(4, 1)
        manager.state.register_module("model", model)
        if wraps:
            ft.DistributedDataParallel(manager, model, check_finite=False)
        with pytest.raises(ft.UnsupportedLoopError, match=named):
            manager.start_step()

    run(train, on_spike="skip")


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32])
@pytest.mark.parametrize("sample", [False, True])
def test_the_norm_of_a_large_tensor(dtype, sample):
    values = torch.full((90_000,), 2048.0, dtype=dtype)
    norm, factor = norm_of(values, sample)
    assert float(norm) * factor == pytest.approx(300 * 2048, rel=0.01)
