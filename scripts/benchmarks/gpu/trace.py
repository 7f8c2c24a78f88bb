"""Reads a GPU's idle time, waits and kernels from a trace of torch's profiler. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

MARKER = "spin_kernel"
"""The kernel of ``torch.cuda._sleep``. One is queued before the first counted step, and one after the last."""
_ON_DEVICE = ("kernel", "gpu_memcpy", "gpu_memset")
_CALLS = ("cuda_runtime", "cuda_driver")


def per_step(events: Sequence[Mapping[str, Any]], steps: int) -> dict[str, Any] | None:
    """Return the figures of a step between the two markers, or None if the trace lacks them.

    The host may be a step ahead of the device, so its calls are selected by their sequence numbers instead of their times.
    """
    on_device = sorted((one for one in events if one.get("cat") in _ON_DEVICE), key=lambda one: one["ts"])
    markers = [one for one in on_device if MARKER in one["name"]]
    if len(markers) != 2:
        return None
    first, last = markers
    work = [one for one in on_device if first["ts"] < one["ts"] < last["ts"]]
    gaps = _gaps([first, *work, last])
    calls = range(first["args"]["correlation"], last["args"]["correlation"])
    waits = [
        one
        for one in events
        if one.get("cat") in _CALLS and "Synchronize" in one["name"] and one["args"]["correlation"] in calls
    ]
    kernel_ms: Counter[str] = Counter()
    for one in work:
        kernel_ms[one["name"][:120]] += one["dur"] / steps / 1000
    return {
        "idle_ms": sum(length_ms for length_ms, _, _ in gaps) / steps,
        "waits": len(waits) / steps,
        "kernels": len(work) / steps,
        "longest_gaps": sorted(gaps, reverse=True)[:12],
        "kernel_ms": dict(kernel_ms.most_common(60)),
    }


def _gaps(work: Sequence[Mapping[str, Any]]) -> list[tuple[float, str, str]]:
    """Return each period in which no stream has work: its length in ms, and the work before and after it."""
    gaps = []
    latest = work[0]
    for one in work[1:]:
        end_us = latest["ts"] + latest["dur"]
        if one["ts"] > end_us:
            gaps.append(((one["ts"] - end_us) / 1000, latest["name"][:70], one["name"][:70]))
        if one["ts"] + one["dur"] > end_us:
            latest = one
    return gaps
