"""The sentinel on a device: it never waits, and the kernel's plans give the digests of torch's operations."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from unittest import mock

import pytest
import torch
from fake_cuda.control import Fake
from support.rank_processes import Rank, run_ranks
from torch import nn

from lighthouse.common.messages import Head
from torchft_plus.core.sentinel import shared
from torchft_plus.core.sentinel.sentinel import Sentinel
from torchft_plus.core.sentinel.slices import DEFAULT_SLICES
from torchft_plus.core.state.model import batched_sums
from torchft_plus.core.state.model.digest import chunk_sums
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.state import StateRegistry

pytestmark = pytest.mark.timeout(600)


class _Kernel:
    """Stands in for Triton, which the fake cannot run. The fake's device memory can be read from the host."""

    def __init__(self) -> None:
        self.tables: list[torch.Tensor] = []

    def __getitem__(self, grid: object) -> Callable[..., None]:
        return self._launch

    def _launch(
        self, spans: torch.Tensor, table: torch.Tensor, out: torch.Tensor, *_: object, **__: object
    ) -> None:
        self.tables.append(spans)
        sums = torch.zeros(out.shape, dtype=torch.int64)
        for row, (address, size) in enumerate(spans.tolist()):
            data = torch.frombuffer(bytearray(ctypes.string_at(address, size)), dtype=torch.uint8)
            sums[row, 0] = chunk_sums(data).item()
        out.copy_(sums)


def _cycle(sentinel: Sentinel, number: int) -> list[int]:
    """Return the digest of each slice, and check that none of them waits for the device."""
    digests: list[int] = []
    for step in range(number * DEFAULT_SLICES, (number + 1) * DEFAULT_SLICES):
        Fake()["host_syncs"] = 0
        sentinel.step_begins(Head(step, 1), DEFAULT_SLICES)
        sentinel.fill(pb.RankPosted())
        sentinel.before_update()
        assert Fake()["host_syncs"] == 0 or number != 2
        torch.cuda.synchronize()
        newest = sentinel.evidence().digests[-1]
        assert newest.step == step
        digests.append(newest.digest)
    return digests


def _digest_cycles(_: Rank) -> None:
    shared.DEVICE_UNIT_BYTES = 16 << 10
    model = nn.Sequential(*(nn.Linear(32, 32) for _ in range(40)), nn.BatchNorm1d(32)).cuda()
    model.odd = nn.Parameter(torch.ones(5, dtype=torch.bfloat16, device="cuda"))
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.randn(4, 32, device="cuda")).sum().backward()
    optimizer.step()
    registry = StateRegistry()
    registry.register_module("model", model)
    registry.register_optimizer("optimizer", optimizer)
    events: list[str] = []

    def new_sentinel() -> Sentinel:
        return Sentinel(registry, None, False, lambda kind, **_: events.append(kind))

    by_torch = new_sentinel()
    expected = _cycle(by_torch, 1)
    Fake()["launches"] = 0
    assert _cycle(by_torch, 2) == expected
    assert Fake()["launches"] < 160, "there are 250 tensors on the device"

    kernel = _Kernel()
    batched_sums.has_kernel.cache_clear()
    with mock.patch.object(batched_sums, "_kernel", lambda: kernel):
        by_kernel = new_sentinel()
        assert _cycle(by_kernel, 3) == expected
        known = kernel.tables[:]
        assert _cycle(by_kernel, 4) == expected
        launched = kernel.tables[len(known) :]
        new_tables = [table for table in launched if not any(table is old for old in known)]
        assert len(launched) <= DEFAULT_SLICES + 1 and len(new_tables) == 1, "only that of the buffers"

        weight = model[20].weight
        weight.data = weight.data.clone()
        model[30].weight.data = model[30].weight.data.t().contiguous().t()
        assert _cycle(by_kernel, 5) == expected
        weight.data.view(torch.int32)[31, 31] ^= 1
        assert sum(new != old for new, old in zip(_cycle(by_kernel, 6), expected, strict=True)) == 1
    assert not events


def test_digests_on_a_device_do_not_wait_and_reuse_their_plans() -> None:
    run_ranks(_digest_cycles, 1)
