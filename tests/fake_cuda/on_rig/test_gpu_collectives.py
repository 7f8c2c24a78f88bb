"""``ProcessGroupNCCL`` beside torch's own NCCL group on the same devices, which is also the oracle of its results."""

from __future__ import annotations

import contextlib
import ctypes
import logging
import os
import subprocess
import time
from datetime import timedelta
from logging.handlers import BufferingHandler
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from fake_cuda.control import Fake, act_as_rocm, eventually
from gpu_cluster import IMPATIENT_TORCH, WATCH_S
from support.rank_processes import Rank, mesh_over, run_ranks, start_ranks
from torch.distributed import ReduceOp
from torch.distributed.device_mesh import DeviceMesh

from torchft_plus import ProcessGroupNCCL
from torchft_plus.core.communicators.backends import backend
from torchft_plus.core.communicators.base import CommunicatorSpec
from torchft_plus.core.communicators.errors import CommunicatorError


def _groups(rank: Rank, timeout_s: float = 30) -> ProcessGroupNCCL:
    torch.cuda.set_device(device := torch.device("cuda", rank.rank + 1))
    dist.init_process_group(
        "nccl", store=rank.store("torch"), rank=rank.rank, world_size=rank.size, device_id=device
    )
    dist.all_reduce(one := torch.ones(1, device="cuda"))
    assert one.item() == rank.size
    ours = ProcessGroupNCCL(timedelta(seconds=timeout_s))
    ours.configure(f"127.0.0.1:{rank.port}/1", "", rank.rank, rank.size)
    dist.all_reduce(one, group=ours)
    return ours.register("replicas")


def _everything(group: Any, rank: int, size: int) -> dict[str, Any]:
    def own(count: int = 2 * size) -> torch.Tensor:
        return torch.arange(count, device="cuda") * 3.0 + 12 * rank

    def each() -> list[torch.Tensor]:
        return [own() + 3 * peer for peer in range(size)]

    found: dict[str, Any] = {}
    keep, last = found.setdefault, size - 1
    for op in (ReduceOp.SUM, ReduceOp.AVG, ReduceOp.MAX):
        dist.all_reduce(keep(f"all_reduce {op}", own()), op, group)
        dist.reduce(keep(f"reduce {op}", own()), op=op, group=group, group_dst=last)
        dist.reduce_scatter(keep(f"reduce_scatter {op}", own()), each(), op, group)
        dist.reduce_scatter_single(keep(f"reduce_scatter_single {op}", own(2)), own(), op, group)
    dist.broadcast(keep("broadcast", own().short().view(torch.uint8)), group=group, group_src=last)
    dist.all_gather(keep("all_gather", each()), own(), group)
    dist.all_gather_single(keep("all_gather_single", own()), own(2), group)
    dist.all_to_all(keep("all_to_all", each()), each(), group)
    dist.all_to_all_single(keep("all_to_all_single", own()), own(), group=group)
    sizes = list(range(1, size + 1))
    dist.all_to_all_single(
        keep("uneven", own(size * (rank + 1))), own(sum(sizes)), [rank + 1] * size, sizes, group
    )
    dist.gather(own(), keep("gather", each()) if rank == last else None, group=group, group_dst=last)
    dist.scatter(keep("scatter", own()), each() if rank == last else None, group=group, group_src=last)
    if rank == 0 < last:
        group.send([own()], last, 0).wait()
    elif rank == last > 0:
        group.recv([keep("recv", own())], 0, 0).wait()
    group.barrier().wait()
    found["future"] = dist.all_reduce(own(), group=group, async_op=True).get_future().wait()
    found["functional all_reduce"] = functional.all_reduce(own(), "sum", group) + 0
    found["functional all_gather"] = functional.all_gather_tensor(own(), 0, group) + 0
    found["functional reduce_scatter"] = functional.reduce_scatter_tensor(own(), "sum", 0, group) + 0
    found["functional all_to_all"] = functional.all_to_all_single(own(), None, None, group) + 0
    found["mesh"] = functional.all_reduce(own(), "max", DeviceMesh.from_group(group, "cuda")) + 0
    return {name: [part.tolist() for part in value] for name, value in found.items()}


def _compare(rank: Rank) -> None:
    ours, fake = _groups(rank), Fake()
    fake["jitter_us"] = 300
    with torch.cuda.stream(torch.cuda.Stream()):
        assert _everything(ours, rank.rank, rank.size) == _everything(dist.group.WORLD, rank.rank, rank.size)
    assert (fake["violations"], fake["helper_launches_on_default_stream"], fake["contexts"]) == (
        0,
        0,
        2 << rank.rank,
    )


@pytest.mark.parametrize("size", [1, 3])
def test_every_collective_matches_torchs_own_group(size: int) -> None:
    run_ranks(_compare, size)


def _time_out(rank: Rank, ours: bool) -> None:
    os.environ.update(IMPATIENT_TORCH, TORCH_NCCL_ASYNC_ERROR_HANDLING="3")
    group, tensor = _groups(rank, timeout_s=3), torch.ones(1, device="cuda")
    if not ours:
        group.unregister()
        group = dist.new_group(timeout=timedelta(seconds=3))
        dist.all_reduce(tensor, group=group)
    if rank.rank == 0:
        dist.all_reduce(tensor, group=group, async_op=True)
    rank.say("posted")
    rank.hear()


@pytest.mark.parametrize("ours", [True, False], ids=["our communicator", "control: torch's group"])
def test_our_timeout_does_not_trigger_torchs_watchdog(ours: bool) -> None:
    with start_ranks(_time_out, 2, ours) as ranks:
        ranks.message(0)
        with contextlib.suppress(subprocess.TimeoutExpired):
            ranks.processes[0].wait(3 + (WATCH_S if ours else 4 * WATCH_S))
        assert ranks.processes[0].returncode == (None if ours else -6)


def _opposite_orders(rank: Rank, max_ctas: str) -> bool:
    os.environ["TORCHFT_PLUS_NCCL_MAX_CTAS"] = max_ctas
    ours, fake = _groups(rank, timeout_s=4 if max_ctas else 30), Fake()
    fake["multiprocessors"] = 108  # As an A100. A kernel without a limit takes 64.
    fake["any_launch_order"] = 1
    first, second = (ours, None) if rank.rank else (None, ours)
    works = {first: dist.all_reduce(torch.ones(1, device="cuda"), group=first, async_op=True)}
    eventually(lambda: fake["kernels_running"])
    store = rank.store("resident")
    store.set(str(rank.rank), "")
    store.wait(["0", "1"])
    works[second] = dist.all_reduce(torch.ones(1, device="cuda"), group=second, async_op=True)
    try:
        return works[ours].wait()
    except CommunicatorError:
        return False
    finally:
        torch.cuda.synchronize()


@pytest.mark.parametrize(("max_ctas", "passes"), [("", True), ("64", False)])
def test_two_communicators_in_opposite_orders_do_not_deadlock_with_few_ctas(
    max_ctas: str, passes: bool
) -> None:
    assert all(run_ranks(_opposite_orders, 2, max_ctas)) == passes


def _opposite_orders_on_rocm(rank: Rank, priority: str) -> bool:
    """FSDP2 runs its collectives on high-priority streams, which here have a single hardware queue."""
    os.environ.update(GPU_MAX_HW_QUEUES="1", TORCHFT_PLUS_NCCL_PRIORITY=priority)
    act_as_rocm()
    ours = _groups(rank, timeout_s=3 if priority else 30)
    fake, fsdp = Fake(), torch.cuda.Stream(priority=-1)
    tensors, works = [torch.ones(1, device="cuda") for _ in range(2)], []

    def between_groups() -> None:
        works.append(dist.all_reduce(tensors[0], group=ours, async_op=True))

    def within_group() -> None:
        with torch.cuda.stream(fsdp):
            dist.all_reduce(tensors[1])

    fake["any_launch_order"] = 1
    first, second = (between_groups, within_group) if rank.rank else (within_group, between_groups)
    first()
    eventually(lambda: fake["kernels_running"])
    store = rank.store("resident")
    store.set(str(rank.rank), "")
    store.wait(["0", "1"])
    second()
    try:
        return works[0].wait()
    except CommunicatorError:
        return False
    finally:
        torch.cuda.synchronize()


@pytest.mark.parametrize(("priority", "passes"), [("", True), ("high", False)])
def test_on_rocm_our_stream_shares_no_hardware_queue_with_fsdp(priority: str, passes: bool) -> None:
    assert all(run_ranks(_opposite_orders_on_rocm, 2, priority)) == passes


def _short_watchdog(rank: Rank) -> list[int]:
    torch.cuda.set_device(device := torch.device("cuda", rank.rank))
    options = {"rank": rank.rank, "world_size": 2, "device_id": device}
    dist.init_process_group("nccl", store=rank.store("torch"), timeout=timedelta(seconds=100), **options)
    logging.getLogger("torchft_plus").addHandler(log := BufferingHandler(100))
    nccl, counts = backend("nccl"), []
    for timeout_ms in (40_000, 120_000, 120_001):
        store = rank.store(str(timeout_ms))
        nccl.create(
            CommunicatorSpec(store, rank.rank, 2, 1, timeout_ms, rendezvous=mesh_over(store, rank.rank))
        )
        counts.append(sum("at least 180 s" in one.getMessage() for one in log.buffer))
    return counts


def test_a_torch_timeout_that_would_fire_before_ours_is_reported_once() -> None:
    assert run_ranks(_short_watchdog, 2) == [[0, 1, 1]] * 2


def _capture(rank: Rank) -> None:
    ours, fake, stream = _groups(rank), Fake(), torch.cuda.Stream()
    tensor = torch.ones(1, device="cuda")
    with fake.holding(0):
        works = [dist.all_reduce(tensor, ReduceOp.AVG, ours, async_op=True) for _ in range(3)]
        fake.library.cudaStreamBeginCapture(ctypes.c_void_p(stream.cuda_stream), 0)
    assert all(work.wait() for work in works) and fake["violations"] == 0
    with torch.cuda.stream(stream), pytest.raises(ValueError, match="cannot be captured"):
        dist.all_reduce(tensor, group=ours)
    torch.cuda.synchronize()
    assert fake["violations"] == 1, "the fake does notice what would end a capture"


def test_a_cuda_graph_capture_by_the_trainer_is_not_disturbed() -> None:
    run_ranks(_capture, 2)


def _idle_cost(rank: Rank) -> None:
    ours = _groups(rank)
    with pytest.raises(ValueError, match="cuda:7"):
        dist.all_reduce(torch.ones(1, device="cuda:7"), group=ours)
    with Fake().holding(0):
        works = [
            dist.all_reduce(torch.empty(1, device="cuda"), group=ours, async_op=True) for _ in range(200)
        ]
        time.sleep(1)
        before = Fake()["event_queries"]
        time.sleep(0.5)
        assert Fake()["event_queries"] == before and not works[0].is_completed()
    assert all(work.wait() for work in works)


def test_pending_operations_are_not_polled_and_another_device_is_refused() -> None:
    run_ranks(_idle_cost, 2)
