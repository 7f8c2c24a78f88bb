"""Chooses the backend between the groups, and its GPU, when the first step begins.

So a Manager may be created before ``init_process_group`` and ``torch.cuda.set_device``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from torchft_plus.core.communicators.backends import BACKENDS, VARIABLE, prepare
from torchft_plus.core.communicators.base import Backend, Communicator, CommunicatorSpec, carries_state
from torchft_plus.core.loggers import get_logger
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import StepPlan
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.scripting.torchft_api.process_group.wrappers import ProcessGroup

logger = get_logger("scripting.torchft_api.process_group.choice", former="torchft_api.process_group.choice")

_NATIVE = {"gloo": "torch_gloo", "nccl2": "torch_nccl"}
"""Our backend for each prefix of torch's reconfigure handles."""


class ChosenGroup(StepObserver):
    """The Manager's ``Backend``. It also gives each quorum's communicator to the process group.

    Args:
        pg: the script's process group, or None to follow the model. One of torch's only selects the backend.
        optimized: returns the parameters of the wrapped optimizers.
        current: returns the newest quorum's communicator, if it is usable.

    Raises:
        SettingsError: the backend's name, or one of its variables, is invalid.
        RuntimeError: the backend is not available in this build of torch or on this machine.
    """

    stage = Stage.SCRIPT

    def __init__(
        self,
        pg: ProcessGroup | dist.ProcessGroup | None,
        optimized: Callable[[], Sequence[torch.Tensor]],
        current: Callable[[], Communicator | None],
    ) -> None:
        pg = pg if pg is None or isinstance(pg, ProcessGroup) else _in_place_of(pg)
        self._pg = pg
        self._optimized = optimized
        self._current = current
        self._expected = _expected_backend() if pg is None else pg.backend_name
        self._reduced: list[torch.device] = []
        self._backend: Backend | None = None
        """None until the first step, unless the script's process group needs no GPU."""
        if _needs_gpu(self._expected):
            _checked(lambda: prepare(self._expected))  # NCCL reads its variables in init_process_group.
        elif pg is not None:
            self._backend = _checked(pg.backend)

    def create(self, spec: CommunicatorSpec) -> Communicator:
        """See ``Backend``."""
        assert self._backend is not None, "a rank is in no quorum before its first step"
        return self._backend.create(spec)

    @property
    def carries_state(self) -> bool:
        """See ``carries_state``. Valid from the first step on."""
        return self._backend is not None and carries_state(self._backend)

    def release(self) -> None:
        """See ``Backend``."""
        if self._backend is not None:
            self._backend.release()

    def attached(self, reduction: AttachedReduction) -> None:
        self._reduced += {tensor.device for _, tensor in reduction.held_parameters()}

    def first_start(self) -> None:
        if self._backend is not None:
            return
        devices = self._reduced or [tensor.device for tensor in self._optimized()]
        gpus = {device for device in devices if device.type == "cuda"}
        if self._pg is None:
            self._pg = ProcessGroup(backend_name=self._backend_name(on_gpu=bool(gpus)))
        if _needs_gpu(self._pg.backend_name) and len(gpus) == 1:
            torch.cuda.set_device(*gpus)
        self._backend = _checked(self._pg.backend)

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        communicator = self._current()
        if self._pg is not None and communicator is not None and communicator is not self._pg.communicator:
            self._pg.install(communicator)

    def close(self, wait: bool) -> None:
        if self._pg is not None:
            self._pg.shutdown()

    def _backend_name(self, on_gpu: bool) -> str:
        if on_gpu:
            return self._expected if _needs_gpu(self._expected) else "nccl"
        if not self._reduced or not _needs_gpu(self._expected):
            return (
                self._expected
            )  # Without a wrapped model, a script may pass tensors of any device to allreduce.
        if _needs_gpu(os.environ.get(VARIABLE, "")):
            logger.warning("process_group is %r, but the model is on the CPU: using gloo", self._expected)
        return "gloo"


def _in_place_of(native: Any) -> ProcessGroup:
    """Return a group on the same library as torch's ``native``, which cannot be used because its store is fixed."""
    if not getattr(native, "supports_reconfigure", False):
        raise SettingsError(
            f"pg is a {type(native).__name__} that cannot be reconfigured: pass ProcessGroupGloo(), ProcessGroupNCCL(), or"
            " a group of torch's that was created with enable_reconfigure=True"
        )
    library = native.get_reconfigure_handle().partition(":")[0]
    if library not in _NATIVE:
        raise SettingsError(f"pg uses {library[:40]!r}, for which there is no backend: use gloo or nccl")
    return ProcessGroup(backend_name=_NATIVE[library])


def _expected_backend() -> str:
    """Return the run file's backend, or else the one that fits what the script has initialized so far."""
    if name := os.environ.get(VARIABLE):
        if name not in BACKENDS:
            raise SettingsError(f"{VARIABLE} is {name!r}: it must be one of {', '.join(BACKENDS)}")
        return name
    on_gpu = torch.cuda.is_initialized()
    if dist.is_initialized():
        on_gpu = torch.cuda.is_available() and dist.get_backend() != "gloo"
    return "nccl" if on_gpu else "gloo"


def _needs_gpu(name: str) -> bool:
    return name in BACKENDS and BACKENDS[name].needs_gpu


def _checked[T](call: Callable[[], T]) -> T:
    try:
        return call()
    except ValueError as error:
        raise SettingsError(str(error)) from error
