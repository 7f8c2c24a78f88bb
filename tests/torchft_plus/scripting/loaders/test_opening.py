"""Data that is slow to open, or fails to, costs no group its place."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.event_logs import events_in
from torch.utils.data import DataLoader, IterableDataset

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import ConstantBatch, Manager, ProcessGroupGloo, prepare
from torchft_plus.core.data.randomness.seeding import generators_kept
from torchft_plus.core.data.sources import opening
from torchft_plus.core.manager.job.services import job_of


@pytest.fixture
def managers(monkeypatch, tmp_path):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    monkeypatch.setattr(opening, "_FIRST_PAUSE_S", 0.001)
    with (
        generators_kept(),
        LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as server,
    ):
        place = {"lighthouse_addr": server.address(), "rank": 0, "world_size": 1, "handle_sigterm": False}
        yield lambda index: Manager(ProcessGroupGloo(), replica_id=f"replica_{index}", **place)


def constant_steps(manager, open_shard, loaded):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    manager.state.register_module("model", model)
    manager.state.register_optimizer("optimizer", optimizer)

    def load(microbatch, position):
        loaded.append(microbatch)
        return torch.tensor([microbatch + position / 100])

    def backward(row, count):
        loss = model(row).sum() / count
        loss.backward()
        return loss

    batch = ConstantBatch(manager, model, 4, load=load, count=len, backward=backward, open_shard=open_shard)
    while True:
        plan = manager.start_step()
        optimizer.zero_grad()
        if (outcome := batch.run(plan)).applied:
            manager.record_or_step([optimizer], optimizer.step)
        yield outcome


def test_the_others_train_while_a_returning_group_opens_its_shards(managers):
    first, late = managers(0), managers(1)
    has_stepped, is_over = threading.Event(), threading.Event()
    failures, opened, loaded = [ConnectionError("429")], [], []
    steps_meanwhile = []

    def open_slowly(microbatch, position):
        if failures:
            raise failures.pop()
        for _ in range(3):
            has_stepped.clear()
            steps_meanwhile.append(has_stepped.wait(60))
        opened.append(microbatch)

    def train():
        for outcome in constant_steps(first, lambda *_: None, []):
            assert outcome.contributed and outcome.micro_batches == 4
            has_stepped.set()
            if is_over.wait(0.01):
                break
        first.end(None)

    with ThreadPoolExecutor(1) as pool:
        trained = pool.submit(train)
        try:
            assert has_stepped.wait(60)
            for outcome in constant_steps(late, open_slowly, loaded):
                assert set(loaded) <= set(opened)
                if outcome.contributed:
                    break
        finally:
            is_over.set()
            late.end(None)
        trained.result()
    assert loaded and all(steps_meanwhile) and not failures


class Rows(IterableDataset):
    def __init__(self, rows, fail):
        self.rows = rows
        self.fail = fail

    def __iter__(self):
        self.fail()
        yield from self.rows


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_loader_is_opened_again_in_a_phase_and_retried(managers, is_stream, tmp_path):
    manager, failures, phases, seen = managers(0), [], [], []

    def fail():
        if failures:
            phases.append(manager._stepper._phase)
            raise failures.pop()

    def build(rank, ranks):
        rows = list(torch.arange(16.0)[rank::ranks, None])
        if is_stream:
            return DataLoader(Rows(rows, fail))
        fail()
        return DataLoader(rows)

    net = torch.nn.Linear(1, 1)
    model, optimizer, loader = prepare(
        manager, net, torch.optim.SGD(net.parameters(), 0.01), build, batch="constant"
    )
    try:
        for step in loader.steps(6):
            for row in step:
                seen.append(int(row))
                model(row).sum().backward()
            optimizer.step()
            if step.number == 2:
                loader._data.keep([0])  # As if another group had held virtual rank 1 so far.
                failures += [RuntimeError("429"), ConnectionError()]
    finally:
        manager.end(None)
    assert seen == list(range(12)) and phases == ["opening the data"] * 2
    warnings = [event for event in events_in(tmp_path / "replica_0.0.jsonl") if event["kind"] == "warning"]
    assert sum("is tried again" in event["text"] for event in warnings) == 1
    assert not any(event.get("reservation") for event in warnings)


def test_a_returning_group_builds_its_loaders_before_the_others_wait_for_it(managers):
    first, late = managers(0), managers(1)
    has_stepped, is_over = threading.Event(), threading.Event()
    built_in_a_step = []

    def outcomes(manager):
        def build(rank, ranks):
            if manager.started:
                built_in_a_step.append(manager.replica_id())
            return DataLoader(torch.rand(10**5, 1, generator=torch.Generator().manual_seed(rank)))

        net = torch.nn.Linear(1, 1)
        model, optimizer, loader = prepare(
            manager, net, torch.optim.SGD(net.parameters(), 0.01), build, batch="constant"
        )
        for step in loader.steps(10**5):
            for row in step:
                model(row).sum().backward()
            optimizer.step()
            yield step.outcome

    def train():
        for _ in outcomes(first):
            if job_of(late).resuming.peers_hold_state():
                has_stepped.set()
            if is_over.wait(0.01):
                break
        first.end(None)

    with ThreadPoolExecutor(1) as pool:
        trained = pool.submit(train)
        try:
            assert has_stepped.wait(60)
            assert any(outcome.contributed for outcome in outcomes(late))
        finally:
            is_over.set()
            late.end(None)
        trained.result()
    assert set(built_in_a_step) == {"replica_0"}
