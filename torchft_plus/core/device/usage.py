"""The most memory that this process has used."""

from __future__ import annotations

import resource

import torch


def peak_usage() -> dict[str, int | str]:
    """Return the fields of the event ``end`` that describe memory. A GPU that is not in use is left alone."""
    usage: dict[str, int | str] = {"peak_bytes": 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss}
    if torch.cuda.is_initialized():
        # After a fault of the GPU, its calls raise, and the event matters more than these figures.
        try:
            device = torch.cuda.get_device_properties()
            peak_bytes = torch.cuda.max_memory_reserved()
        except RuntimeError:
            return usage
        usage |= {"device": device.name, "device_bytes": device.total_memory, "device_peak_bytes": peak_bytes}
    return usage
