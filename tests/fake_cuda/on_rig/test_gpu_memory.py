"""Communicators beside torch's real allocator, whose cache holds the memory that they need."""

from __future__ import annotations

import threading

import torch
from fake_cuda.control import Fake, eventually
from rank_processes import Rank, run_ranks

from torchft_plus.core.communicators.backends import backend
from torchft_plus.core.communicators.base import CommunicatorSpec, StateLink, carries_state


def _fill_the_cache() -> None:
    torch.empty(torch.cuda.mem_get_info()[0] - (8 << 20), dtype=torch.uint8, device="cuda")
    assert torch.cuda.mem_get_info()[0] < 12 << 20


def _sum(communicator, count: int = 4) -> None:
    tensor, ended = torch.ones(count, device="cuda"), threading.Event()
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
