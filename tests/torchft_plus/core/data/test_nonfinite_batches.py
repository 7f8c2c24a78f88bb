"""A batch whose gradient is not finite is computed again, and then treated as in the stock job (rule M11)."""

import json
import math
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta

import pytest
import torch
from support.rank_processes import run_ranks
from torch import nn
from torch.utils.data import DataLoader

from lighthouse.common import exit_status
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import ConstantBatch, Manager, ProcessGroupGloo, prepare
from torchft_plus.core.data.randomness.seeding import generators_kept
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import Left

GROUPS, SIZE, STEPS = 2, 4, 5
BAD_STEP = 3


@dataclass(frozen=True)
class Job:
    loop: str
    """One of "steps", "flat" and "ConstantBatch"."""
    faulty: tuple[int, ...] = ()
    """The groups whose first backward in ``BAD_STEP`` gives NaN."""
    has_bad_batch: bool = False
    guard: str = ""
    """How the script treats gradients that are not finite: "skip", "clean" or not at all."""
    exact_sums: bool = False
    ranks: int = 1
    """The ranks of a group. Only its last one is faulty."""

    def rows(self):
        rows = torch.randn(GROUPS * SIZE * STEPS, 4, generator=torch.Generator().manual_seed(0))
        if self.has_bad_batch:
            rows[GROUPS * SIZE * (BAD_STEP - 1) + 1, 3] = math.nan
        return rows


class Training:
    def __init__(self, job):
        self.job = job
        self.net = nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Linear(5, 1))
        generator = torch.Generator().manual_seed(1)
        for parameter in self.net.parameters():
            nn.init.normal_(parameter, generator=generator)
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.01, momentum=0.9)

    def loss(self, model, rows):
        return (model(rows[:, :3]) - rows[:, 3:]).square().mean()

    def may_update(self):
        gradients = [parameter.grad for parameter in self.net.parameters() if parameter.grad is not None]
        if self.job.guard == "clean":
            for gradient in gradients:
                gradient.nan_to_num_(nan=0.5)
        return self.job.guard != "skip" or all(gradient.isfinite().all() for gradient in gradients)


def stock(job, steps=STEPS):
    ranks = GROUPS * job.ranks
    training = Training(job)
    for rows in job.rows().split(GROUPS * SIZE)[:steps]:
        training.optimizer.zero_grad()
        for rank in range(ranks):
            (training.loss(training.net, rows[rank::ranks]) / ranks).backward()
        if training.may_update():
            training.optimizer.step()
    return list(training.net.parameters())


class Group(Training):
    def __init__(self, job, address, index, rank=0, **store):
        super().__init__(job)
        self._is_faulty = index in job.faulty and rank == job.ranks - 1
        self.manager = Manager(
            ProcessGroupGloo(),
            timeout=timedelta(seconds=60),
            handle_sigterm=False,
            lighthouse_addr=address,
            replica_id=f"replica_{index}",
            rank=rank,
            world_size=job.ranks,
            exact_sums=job.exact_sums,
            **store,
        )
        self.status = 0

    def train(self):
        try:
            self._with_constant_batch() if self.job.loop == "ConstantBatch" else self._with_loader()
        except Left as left:
            self.status = left.code
        finally:
            self.manager.shutdown()
        return self

    def loss(self, model, rows):
        loss = super().loss(model, rows)
        if self._is_faulty and self.manager.current_step() == BAD_STEP - 1:
            self._is_faulty = False
            return loss * math.nan
        return loss

    def _with_loader(self):
        data = DataLoader(self.job.rows(), SIZE // self.job.ranks)
        model, optimizer, loader = prepare(self.manager, self.net, self.optimizer, data, seed=0)
        if self.job.loop == "flat":
            for rows in loader:
                optimizer.zero_grad()
                self.loss(model, rows).backward()
                if self.may_update():
                    optimizer.step()
            return
        for step in loader.steps(STEPS):
            for rows in step:
                self.loss(model, rows).backward()
            if self.may_update():
                optimizer.step()

    def _with_constant_batch(self):
        manager = self.manager
        manager.state.register_module("model", self.net)
        manager.state.register_optimizer("optimizer", self.optimizer)
        steps = self.job.rows().split(GROUPS * SIZE) * 2  # The batches are read ahead.

        def backward(rows, count):
            loss = self.loss(self.net, rows) * len(rows) / count
            loss.backward()
            return loss

        batch = ConstantBatch(
            manager,
            self.net,
            GROUPS,
            load=lambda index, position: steps[position][index::GROUPS],
            count=lambda batches: sum(map(len, batches)),
            backward=backward,
        )
        while manager.current_step() < STEPS:
            plan = manager.start_step()
            self.optimizer.zero_grad()
            if batch.run(plan).applied and self.may_update():
                manager.record_or_step([self.optimizer], self.optimizer.step)


@pytest.fixture
def play(monkeypatch, tmp_path):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", str(GROUPS))
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))

    def play(job, present=GROUPS):
        with (
            generators_kept(),
            LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=present) as lighthouse,
            ThreadPoolExecutor(present) as pool,
        ):
            return list(
                pool.map(Group.train, [Group(job, lighthouse.address(), one) for one in range(present)])
            )

    return play


def events(folder, *kinds):
    lines = [
        line for file in sorted(folder.glob("replica_*.jsonl")) for line in file.read_text().splitlines()
    ]
    return [event for event in map(json.loads, lines) if event["kind"] in kinds]


def assert_as_stock(groups, folder):
    for group in groups:
        assert group.status == 0
        torch.testing.assert_close(list(group.net.parameters()), stock(group.job))
    assert not [
        event for event in events(folder, "warning", "skip") if event.get("code", event["kind"] == "skip")
    ]


@pytest.mark.policy("nonfinite_batches")
@pytest.mark.parametrize(
    ("job", "present"),
    [
        (Job("steps", faulty=(1,)), 2),
        (Job("steps", faulty=(0, 1)), 2),
        (Job("steps", faulty=(0,), exact_sums=True), 1),
        (Job("flat", faulty=(0,)), 2),
        (Job("ConstantBatch", faulty=(0,)), 1),
    ],
    ids=["another group", "all groups", "alone", "flat", "ConstantBatch"],
)
def test_a_faulty_host_does_not_change_the_result(job, present, play, tmp_path):
    groups = play(job, present)
    assert_as_stock(groups, tmp_path)
    assert [event["outcome"] for event in events(tmp_path, "nonfinite")] == ["recomputed"] * len(job.faulty)
    assert all(group.net[1].num_batches_tracked == STEPS for group in groups)


@pytest.mark.parametrize(("loop", "guard"), [("steps", "skip"), ("steps", "clean"), ("flat", "skip")])
def test_a_scripts_own_guard_gives_the_stock_jobs_result(loop, guard, play, tmp_path):
    assert_as_stock(play(Job(loop, has_bad_batch=True, guard=guard)), tmp_path)


@pytest.mark.policy("steps_skipped")
def test_without_a_guard_the_run_stops_with_the_last_right_model(play, tmp_path):
    job = Job("steps", has_bad_batch=True)
    for group in play(job):
        assert group.status == exit_status.REFUSED and group.manager.current_step() == BAD_STEP
        torch.testing.assert_close(list(group.net.parameters()), stock(job, BAD_STEP - 1))
        assert group.net[1].num_batches_tracked == BAD_STEP - 1
        # A launch that resumes from this state has left a batch out, and must not end with status 0.
        assert job_of(group.manager).record.values["first step after steps_skipped"] == BAD_STEP
    assert {event["code"] for event in events(tmp_path, "gave_up")} == {"steps_skipped"}


def test_an_accepted_skip_leaves_out_the_whole_step(play, monkeypatch, tmp_path):
    monkeypatch.setenv("TORCHFT_PLUS_ACCEPT_DIFFERENCES", "steps_skipped")
    for group in play(Job("steps", has_bad_batch=True)):
        assert group.status == 0
        torch.testing.assert_close(
            list(group.net.parameters()), stock(Job("steps", has_bad_batch=True, guard="skip"))
        )
    assert [event["step"] for event in events(tmp_path, "skip")] == [BAD_STEP] * GROUPS


def _rank_of_a_group(process, address, job):
    index, rank = divmod(process.rank, job.ranks)
    os.environ.update(NUM_REPLICA_GROUPS=str(GROUPS), RANK=str(rank), WORLD_SIZE=str(job.ranks))
    group = Group(job, address, index, rank, store_addr="127.0.0.1", store_port=process.port)
    group.manager.set_rank_local([])
    group.train()
    assert group.status == exit_status.REFUSED * job.has_bad_batch
    steps = BAD_STEP - 1 if job.has_bad_batch else STEPS
    torch.testing.assert_close(list(group.net.parameters()), stock(job, steps), rtol=1e-4, atol=1e-4)


@pytest.mark.long
@pytest.mark.parametrize(
    "job", [Job("steps", faulty=(0, 1), ranks=2), Job("steps", has_bad_batch=True, ranks=2)]
)
def test_all_ranks_of_a_group_follow_one_whose_gradient_is_not_finite(job):
    with LighthouseServer(
        bind="127.0.0.1:0", min_replicas=1, expected_replicas=GROUPS, heartbeat_timeout_ms=30_000
    ) as lighthouse:
        run_ranks(_rank_of_a_group, GROUPS * job.ranks, lighthouse.address(), job, timeout_s=110)
