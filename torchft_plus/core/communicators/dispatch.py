"""Wraps a torch backend object in a ``torch.distributed.ProcessGroup``, which offers all collectives."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed import HashStore, ProcessGroup


def as_process_group(backend: Any, kind: str, device_type: str) -> Any:
    """Wrap ``backend`` so that its collectives can be called as methods of a process group.

    Args:
        backend: A connected backend, such as a ProcessGroupGloo.
        kind: A name in ``ProcessGroup.BackendType``, for example "GLOO".
        device_type: The device type of the backend's tensors.
    """
    make: Any = ProcessGroup  # torch's stub lacks this constructor
    group = make(HashStore(), backend.rank(), backend.size())
    backend_type = getattr(make.BackendType, kind)
    group._register_backend(torch.device(device_type), backend_type, backend)
    group._set_default_backend(backend_type)
    return group
