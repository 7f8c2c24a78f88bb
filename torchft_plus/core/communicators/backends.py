"""The table of backends. It does not import torch, so the launcher can read it too. See docs/contributing.md."""

from __future__ import annotations

import difflib
import importlib
import os
from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from torchft_plus.core.process.settings_error import SettingsError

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
AUTO = "auto"
"""Stands for the backend that fits the job's tensors. See ``choose``."""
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


def needs_gpu(name: str) -> bool:
    """Return whether ``name`` is a backend for tensors on a GPU."""
    return name in BACKENDS and BACKENDS[name].needs_gpu


def choose(name: str, device_types: Collection[str], *, is_rocm: bool, setting: str, fix: str) -> str:
    """Return the backend that reduces a job's tensors between groups.

    Args:
        name: ``AUTO``, or a key of ``BACKENDS``.
        device_types: where the tensors are, as in ``torch.device.type``. It must not be empty.
        is_rocm: whether torch is built for AMD's GPUs.
        setting, fix: for the error's message, where the user has given ``name``, and how to get ``AUTO`` instead.

    Raises:
        SettingsError: the named backend cannot reduce these tensors, or none can.
    """
    device_type, *others = sorted(set(device_types))
    if others or device_type not in ("cpu", "cuda"):
        raise SettingsError(
            f"the trained parameters are on {' and '.join([device_type, *others])}, but the groups can average them only"
            " if all are on cpu or all are on cuda: move them there."
        )
    on_gpu = device_type == "cuda"
    fitting = ("rccl" if is_rocm else "nccl") if on_gpu else "gloo"
    if name == AUTO:
        return fitting
    if needs_gpu(name) != on_gpu:
        raise SettingsError(
            f'{setting} is "{name}", which cannot reduce this job\'s tensors, because they are on the'
            f" {'GPU' if on_gpu else 'CPU'}: {fix}, and the groups use {fitting}."
        )
    return name


def gpu_backend() -> str:
    """Return the backend for tensors on a GPU: the one that ``VARIABLE`` names if it fits, else nccl."""
    name = os.environ.get(VARIABLE, "")
    return name if needs_gpu(name) else "nccl"


def prepare(name: str) -> None:
    """Set the backend's environment variables before the trainer creates its process groups. Raises like ``backend``."""
    module = importlib.import_module(BACKENDS[name].module)
    if hasattr(module, "prepare"):
        module.prepare(name)
