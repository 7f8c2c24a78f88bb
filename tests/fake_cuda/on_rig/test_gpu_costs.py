"""What the fake runtime counts and charges for torch's allocations and copies."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest
import torch
from fake_cuda.control import Fake
from support.rank_processes import Rank, run_ranks

MB = 1 << 20


def _pin_and_copy(_: Rank) -> None:
    fake, values = Fake(), torch.ones(MB, dtype=torch.uint8, device="cuda")
    for resource in ("pin", "pageable", "to_host", "to_device"):
        fake[f"{resource}_bytes_per_s"] = 100 * MB
    for _ in range(2):  # The second tensor comes from torch's cache.
        pinned = torch.empty(MB, dtype=torch.uint8, pin_memory=True)
        del pinned
    assert fake["pinned_bytes"] == fake["pinned_bytes_held"] == fake["pinned_bytes_by_trainer"] == MB
    pinned = torch.zeros(MB, dtype=torch.uint8, pin_memory=True)
    with fake.holding(0):
        pinned.copy_(values, non_blocking=True)
        values.copy_(pinned, non_blocking=True)
        assert not pinned.any() and fake["host_syncs"] == 0
    assert values.cpu().all() and pinned.all() and fake["host_syncs"] == 1
    assert (fake["bytes_to_host"], fake["bytes_to_device"], fake["bytes_to_pageable"]) == (2 * MB, MB, MB)
    for resource in ("pin", "pageable", "to_host", "to_device"):
        assert fake[f"{resource}_charged_us"] == 10_000
    del pinned
    torch.accelerator.empty_host_cache()
    assert (fake["pinned_bytes"], fake["pinned_bytes_held"]) == (MB, 0)


def _time_a_held_stream(_: Rank) -> None:
    start = torch.Event(enable_timing=True)
    end = torch.Event(enable_timing=True)
    began = time.monotonic()
    start.record()
    with Fake().holding(0):
        end.record()
        with pytest.raises(RuntimeError, match="completed"):
            start.elapsed_time(end)
        time.sleep(0.05)
    end.synchronize()
    assert 50 <= start.elapsed_time(end) <= 1000 * (time.monotonic() - began)


def _batched_calls(_: Rank) -> None:
    fake = Fake()

    def launches(call: Callable[..., object], *arguments: object) -> int:
        fake["launches"] = 0
        call(*arguments)
        return fake["launches"]

    alike = [torch.ones(2, 2, device="cuda") for _ in range(220)]
    halves = [one.half() for one in alike]
    assert launches(torch._foreach_norm, alike) == 2
    assert launches(torch._foreach_norm, [torch.empty(321 << 16, dtype=torch.half, device="cuda")]) == 2
    assert launches(torch._foreach_copy_, alike, halves) == 4
    assert launches(torch.cat, alike) == 2
    assert launches(torch.cat, [*alike, halves[0]]) == 221
    assert launches(torch._foreach_norm, [*alike, halves[0]]) == 221
    assert launches(torch._foreach_norm, [*alike, alike[0][:, 0]]) == 221
    assert launches(torch._foreach_copy_, alike, [alike[0].T, *alike[1:]]) == 220
    values = torch.randn(999, device="cuda").bfloat16()
    expected = values * 0.3
    torch._foreach_mul_([values], 0.3)
    assert torch.equal(values, expected)


def test_a_batched_call_counts_as_the_kernels_that_torch_launches() -> None:
    run_ranks(_batched_calls, 1)


def test_an_event_has_the_time_at_which_its_stream_passed_it() -> None:
    run_ranks(_time_a_held_stream, 1)


def test_new_pinned_memory_and_copies_are_counted_and_charged() -> None:
    run_ranks(_pin_and_copy, 1)
