"""The table of backends. It does not import torch, so the launcher can read it too. See docs/contributing.md."""

from __future__ import annotations

import difflib
import importlib
import os
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from torchft_plus.core.communicators.base import Backend


class BackendRow(NamedTuple):
    """Describes a backend without importing it."""

    module: str
    """Defines ``make(name) -> Backend``, and ``prepare(name)`` if the backend needs setup before ``init_process_group``."""
    torch_name: str
    """The torch.distributed backend that torch must have been built with."""
    needs_gpu: bool


BACKENDS = {
    "gloo": BackendRow("torchft_plus.core.communicators.gloo", "gloo", needs_gpu=False),
    "nccl": BackendRow("torchft_plus.core.communicators.nccl.backend", "nccl", needs_gpu=True),
    "rccl": BackendRow("torchft_plus.core.communicators.nccl.backend", "nccl", needs_gpu=True),
    "torch_gloo": BackendRow("torchft_plus.core.communicators.reconfigurable.gloo", "gloo", needs_gpu=False),
    "torch_nccl": BackendRow("torchft_plus.core.communicators.reconfigurable.nccl", "nccl", needs_gpu=True),
    "torch_rccl": BackendRow("torchft_plus.core.communicators.reconfigurable.nccl", "nccl", needs_gpu=True),
}
VARIABLE = "TORCHFT_PLUS_PROCESS_GROUP"
"""Names the backend of a Manager that is given no process group."""


def backend(name: str) -> Backend:
    """Create the backend called ``name``.

    Raises:
        ValueError: The name is unknown, or one of the backend's environment variables is invalid.
        RuntimeError: This torch build or this machine does not support the backend.
    """
    if name not in BACKENDS:
        near = difflib.get_close_matches(name.lower(), BACKENDS, n=1, cutoff=0.4)
        hint = f"did you mean {near[0]!r}?" if near else f"use one of {', '.join(BACKENDS)}"
        raise ValueError(f"process group backend {name!r} is unknown: {hint}")
    return importlib.import_module(BACKENDS[name].module).make(name)


def gpu_backend() -> str:
    """Return the backend for tensors on a GPU: the one that ``VARIABLE`` names if it fits, else nccl."""
    name = os.environ.get(VARIABLE, "")
    return name if name in BACKENDS and BACKENDS[name].needs_gpu else "nccl"


def prepare(name: str) -> None:
    """Set the backend's environment variables before the trainer creates its process groups. Raises like ``backend``."""
    module = importlib.import_module(BACKENDS[name].module)
    if hasattr(module, "prepare"):
        module.prepare(name)
