"""Exchanges torch's reconfigure handles between the members of a communicator, and connects them."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C import _distributed_c10d

from torchft_plus.core.communicators.base import CommunicatorSpec
from torchft_plus.core.communicators.errors import CommunicatorError, CommunicatorTimeout
from torchft_plus.core.communicators.rendezvous import StoreRendezvous

UUID = 1
"""torch's name for a configuration. It can be constant, because every communicator has a store, or a prefix in one, of its own."""
_POLL_S = 0.001
_c10d: Any = _distributed_c10d  # The oldest supported torch lacks these names.


def require_reconfigure(name: str) -> None:
    """Raise RuntimeError if this torch cannot provide the backend ``name``."""
    if not hasattr(dist.ProcessGroup, "reconfigure"):
        raise RuntimeError(
            f"backend {name} needs reconfigurable process groups, which torch {torch.__version__} lacks:"
            f" install torch 2.16, or use {name.removeprefix('torch_')}"
        )


def connect(backend: Any, spec: CommunicatorSpec) -> None:
    """Connect ``backend``, a new torch backend with ``enable_reconfigure``, to those of the other members.

    Raises:
        RuntimeError: A ``CommunicatorError`` for a missing member or a cancellation; others from torch.
    """
    timeout_ms = spec.build_timeout_ms or spec.timeout_ms
    end_s = time.monotonic() + timeout_ms / 1000
    rendezvous = spec.rendezvous or StoreRendezvous(spec.store, spec.rank)
    rendezvous.put("handle", backend.get_reconfigure_handle().encode())
    handles: list[str] = []
    for rank in range(spec.world_size):
        while (handle := rendezvous.get("handle", rank)) is None:
            if spec.cancelled.wait(_POLL_S):
                raise CommunicatorError("the quorum was abandoned")
            if time.monotonic() > end_s:
                raise CommunicatorTimeout(f"replica rank {rank} did not arrive within {timeout_ms} ms", rank)
        handles.append(handle.decode())
    options = _c10d.ReconfigureOptions()
    options.uuid = UUID
    options.handles = handles
    options.timeout = timedelta(seconds=max(_POLL_S, end_s - time.monotonic()))
    backend.reconfigure(options).wait()
