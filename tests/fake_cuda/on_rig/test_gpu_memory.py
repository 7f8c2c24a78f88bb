"""New communicators beside the trainer, whose allocator caches the memory that they need, and whose streams are busy."""

from __future__ import annotations

import ctypes
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from fake_cuda.control import Fake, act_as_rocm, eventually
from support.rank_processes import Rank, run_ranks

from torchft_plus.core.communicators.backends import backend
from torchft_plus.core.communicators.base import CommunicatorSpec, StateLink, carries_state
from torchft_plus.core.communicators.link_test import reduce_ones


def _fill_the_cache() -> None:
    torch.empty(torch.cuda.mem_get_info()[0] - (8 << 20), dtype=torch.uint8, device="cuda")
    assert torch.cuda.mem_get_info()[0] < 12 << 20


def _sum(communicator, count: int = 4) -> None:
    tensor = torch.ones(count, device="cuda")
    ended = threading.Event()
    operation = communicator.allreduce(tensor)
    operation.add_done_callback(ended.set)
    assert ended.wait(60) and operation.error is None, operation.error
    assert tensor.eq(2).all()


def _find_memory(rank: Rank) -> None:
    torch.cuda.set_device(rank.rank + 1)
    fake = Fake()
    fake["memory_mb"] = 1_000
    fake["connection_mb"] = 16
    for name in ("nccl", "torch_nccl"):
        maker = backend(name)

        def build(quorum_id, name=name, maker=maker):
            store = rank.store(f"{name} {quorum_id}")
            return maker.create(CommunicatorSpec(store, rank.rank, 2, quorum_id, 60_000))

        frees = fake["frees"]
        torch.empty(100 << 20, dtype=torch.uint8, device="cuda")
        _sum(first := build(1))
        assert fake["frees"] == frees, "with plenty of memory the cache stays"
        _fill_the_cache()
        second = build(2)
        _fill_the_cache()
        _sum(second)
        _fill_the_cache()
        frees = fake["frees"]
        _sum(second)
        _sum(second, 5)
        assert fake["frees"] == frees, "an ordinary step frees nothing"
        if carries_state(maker):
            tensor = torch.full((4,), rank.rank, device="cuda")
            ways = [(tensor, 1 - rank.rank)]
            StateLink(second).exchange(*((ways, []) if rank.rank else ([], ways)))
            assert tensor.eq(1).all()
        assert fake["library_mb"] >= 64 and fake["out_of_memory"] == 0
        rank.store("end").set(f"{name} {rank.rank}", "")
        rank.store("end").wait([f"{name} 0", f"{name} 1"])
        first.retire()
        second.retire()
        maker.release()
        eventually(lambda: not fake["library_mb"])
        torch.cuda.empty_cache()


def test_a_build_and_each_first_use_find_their_memory_in_torchs_cache() -> None:
    run_ranks(_find_memory, 2, timeout_s=180)


def _test_the_link(rank: Rank, names) -> None:
    if "rccl" in names:
        os.environ["GPU_MAX_HW_QUEUES"] = "1"  # Every stream of normal priority waits behind the trainer's.
        act_as_rocm()
    torch.cuda.set_device(rank.rank + 1)
    fake = Fake()
    captured = ctypes.c_void_p(torch.cuda.Stream().cuda_stream)
    for name in names:
        maker = backend(name)
        running = maker.create(CommunicatorSpec(rank.store(f"{name} quorum"), rank.rank, 2, 1, 600_000))
        _sum(running)
        held_mb = fake["library_mb"]

        def test(name=name, maker=maker):
            store = rank.store(f"{name} test")
            spec = CommunicatorSpec(store, rank.rank, 2, 2, 600_000, ahead=True, is_test=True)
            reduce_ones(communicator := maker.create(spec), lambda operation: eventually(operation.poll))
            return communicator

        with ThreadPoolExecutor(1) as pool, fake.holding(0):
            fake.library.cudaStreamBeginCapture(captured, 0)
            tested = pool.submit(test).result(60)
            fake.library.cudaStreamEndCapture(captured, None)
        assert fake["violations"] == 0 and fake["contexts"] == 2 << rank.rank
        rank.store("end").set(f"{name} {rank.rank}", "")
        rank.store("end").wait([f"{name} 0", f"{name} 1"])
        tested.retire()
        eventually(lambda held_mb=held_mb: fake["library_mb"] == held_mb)
        _sum(running)


@pytest.mark.parametrize("names", [("nccl", "torch_nccl"), ("rccl",)], ids="+".join)
def test_a_link_test_passes_beside_a_blocked_trainer_and_its_graph_capture(names) -> None:
    run_ranks(_test_the_link, 2, names, timeout_s=180)
