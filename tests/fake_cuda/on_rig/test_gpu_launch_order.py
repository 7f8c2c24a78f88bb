"""Two groups of two ranks launch their collectives in one order, although one rank of each is late in everything."""

from __future__ import annotations

import os
import time
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from fake_cuda.control import Fake
from support.rank_processes import Rank, run_ranks, wait_ended
from torch import nn

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import DiLoCo, Manager, ProcessGroupNCCL
from torchft_plus.core.communicators.backends import backend
from torchft_plus.core.communicators.base import CommunicatorSpec
from torchft_plus.core.communicators.nccl.communicator import NcclCommunicator
from torchft_plus.core.reduce.codec import codec
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.reduce.sharded import GroupShards
from torchft_plus.core.reduce.within_group import WithinGroup

pytestmark = pytest.mark.timeout(200)

LATE_RANKS = (0, 3)
NEW_QUORUM_STEP, RETRIED_STEP, STEPS = 2, 3, 4


def _enter(process: Rank, folder: Path) -> tuple[int, int, torch.device]:
    os.environ["FAKE_NCCL_FOLDER"] = str(folder)  # A planted violation must not fail the whole run.
    torch.cuda.set_device(device := torch.device("cuda", process.rank))
    group, rank = divmod(process.rank, 2)
    dist.init_process_group(
        "nccl", store=process.store(f"torch {group}"), rank=rank, world_size=2, device_id=device
    )
    post = NcclCommunicator._post

    def post_late(self, task):
        time.sleep(0.05 * (self.spec.quorum_id > 0 and process.rank in LATE_RANKS))
        post(self, task)

    NcclCommunicator._post = post_late
    return group, rank, device


def _scripts_collective(*_: object) -> None:
    time.sleep(0.015)
    dist.all_reduce(torch.ones(7, device="cuda"))


def _train(process: Rank, folder: Path, case: list[str], mode: str) -> tuple[list[int], int]:
    """Return the steps that posted during their backward, and how many collectives ran beside another one."""
    group, rank, device = _enter(process, folder)
    model = nn.ParameterList(torch.ones(256) for _ in range(3)).cuda()
    for parameter in model if "script" in case else ():
        parameter.register_hook(_scripts_collective)
    reducer = GradientReducer(
        list(model.named_parameters()),
        bucket_bytes=1024,
        first_bucket_bytes=1024,
        after_backward=mode,
        codec=codec("bf16") if "codec" in case else None,
    )
    shards, overlapped = None, []
    if "replicas" in case:
        within = WithinGroup(process.store(f"group {group}"), rank, 2, "127.0.0.1", 60_000, lambda _: None)
        reducer._shard(shards := GroupShards(within, 2, device))
    for step in range(STEPS):
        if step in (0, NEW_QUORUM_STEP):
            spec = CommunicatorSpec(process.store(f"{step} {rank}"), group, 2, step + 1, 60_000)
            communicator = backend("torch_nccl" if "torch_nccl" in case else "nccl").create(spec)
        is_unaware = step == NEW_QUORUM_STEP and process.rank in LATE_RANKS
        model.zero_grad()
        reducer.begin(None if is_unaware else communicator, 1.0)
        sum((parameter * 2**process.rank).sum() for parameter in model).backward()
        overlapped += [step] * reducer.has_posted()
        if is_unaware and shards:
            reducer._scatter_rest()
        wait_ended(reducer.post(communicator).operations)
        if step == RETRIED_STEP:
            reducer.retry()
            wait_ended(reducer.post(communicator).operations)
        reducer.write_back(2.0)
        if shards:
            shards.next_round()
            shards.gather()
            reducer._write_gathered()
        assert all(one.grad.eq(15 / 4 if shards else 2**rank * 5 / 2).all() for one in model)
        _scripts_collective()  # One between the steps costs no overlap.
    torch.cuda.synchronize()
    return overlapped, Fake()["concurrent_kernels"]


@pytest.mark.parametrize(
    ("case", "mode", "overlapped"),
    [
        ("replicas", "auto", [1, 2, 3]),
        ("script", "auto", [1, 3]),
        ("replicas script", "auto", []),
        ("codec script", "auto", []),
        ("replicas script", "always", []),
        pytest.param("codec", "auto", [1, 2, 3], marks=pytest.mark.long),
        pytest.param("torch_nccl script", "auto", [], marks=pytest.mark.long),
        pytest.param("torch_nccl replicas", "auto", [1, 2, 3], marks=pytest.mark.long),
    ],
)
def test_steps_overlap_only_in_one_order(tmp_path: Path, case: str, mode: str, overlapped: list[int]) -> None:
    steps, concurrent = zip(*run_ranks(_train, 4, tmp_path, case.split(), mode, timeout_s=150), strict=True)
    assert not (tmp_path / "misordered").exists()
    assert steps[1] == steps[2] == overlapped
    assert mode != "always" or not any(concurrent)


def _swap(process: Rank, folder: Path, swapped: tuple[int, ...]) -> int:
    group, rank, _ = _enter(process, folder)
    ours = backend("nccl").create(CommunicatorSpec(process.store(str(rank)), group, 2, 1, 60_000))
    tensor = torch.ones(5, device="cuda")
    for ours_first in (True, process.rank in swapped):  # The first round connects.
        if not ours_first:
            with torch.cuda.stream(torch.cuda.Stream()):
                _scripts_collective()
        operation = ours.allreduce(tensor)
        assert ours.wait_for_launches(60)
        if ours_first:
            _scripts_collective()
        wait_ended([operation])
        torch.cuda.synchronize()
    return Fake()["violations"]


@pytest.mark.parametrize(("swapped", "has_cycle"), [((0, 3), True), ((0, 1), False)])
def test_the_rig_detects_launches_that_fit_no_order(
    tmp_path: Path, swapped: tuple[int, ...], has_cycle: bool
) -> None:
    violations = run_ranks(_swap, 4, tmp_path, swapped, timeout_s=150)
    assert any(violations) == (tmp_path / "misordered").exists() == has_cycle


def _diloco(process: Rank, folder: Path, lighthouse: str, mode: str) -> tuple[list[bool], list[float]]:
    group, rank, _ = _enter(process, folder)
    model = nn.ParameterList([torch.zeros(4)]).cuda()
    manager = Manager(
        ProcessGroupNCCL(),
        min_replica_size=2,
        use_async_quorum=False,
        lighthouse_addr=lighthouse,
        replica_id=f"group_{group}",
        rank=rank,
        world_size=2,
        store_addr="127.0.0.1",
        store_port=process.port,
        timeout=timedelta(seconds=120),
        reduce_after_backward=mode,
    )
    inner, outer = (torch.optim.SGD(model.parameters(), lr=1) for _ in range(2))
    posted = []
    with DiLoCo(manager, [model], inner, outer, sync_every=2, fragment_sync_delay=1) as diloco:
        for _ in range(6):
            inner.zero_grad()
            (model[0] * (group + 1)).sum().backward()
            _scripts_collective()
            inner.step()
            posted.append(diloco._loop._reduction.has_posted())
    manager.shutdown()
    return posted[::2], model[0].tolist()


@pytest.mark.parametrize("mode", ["auto", pytest.param("always", marks=pytest.mark.long)])
def test_a_delayed_sync_is_ordered_against_the_inner_steps(tmp_path: Path, mode: str) -> None:
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2, heartbeat_timeout_ms=30_000) as lighthouse:
        results = run_ranks(_diloco, 4, tmp_path, lighthouse.address(), mode, timeout_s=150)
    assert not (tmp_path / "misordered").exists()
    assert results == [([False, mode == "auto", mode == "auto"], [-4.5] * 4)] * 4
