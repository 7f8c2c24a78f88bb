"""Chooses the backend between the groups, and its GPU, when the first step begins.

So a Manager may be created before ``init_process_group`` and ``torch.cuda.set_device``.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from torchft_plus.core.communicators.backends import AUTO, BACKENDS, VARIABLE, choose, needs_gpu, prepare
from torchft_plus.core.communicators.base import Backend, Communicator, CommunicatorSpec, carries_state
from torchft_plus.core.device.runtime import is_rocm
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import StepPlan
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.scripting.torchft_api.process_group.wrappers import ProcessGroup

logger = logging.getLogger(__name__)

_NATIVE = {"gloo": "torch_gloo", "nccl2": "torch_nccl"}
"""Our backend for each prefix of torch's reconfigure handles."""
_KEY = f"fault_tolerance.process_group (or {VARIABLE})"


class _Unavailable(SettingsError, RuntimeError):
    """This machine, or its build of torch, lacks the named backend. Like a torchft script's error, it is a RuntimeError."""


class ChosenGroup(StepObserver):
    """The Manager's ``Backend``. It also gives each quorum's communicator to the process group.

    Args:
        pg: the script's process group, or None to follow the model. One of torch's only selects the backend.
        optimized: returns the parameters of the wrapped optimizers.
        current: returns the newest quorum's communicator, if it is usable.

    Raises:
        SettingsError: the backend's name or one of its variables is invalid, or the backend is not available here.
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
        self._name = _name_in_environment() if pg is None else pg.backend_name
        self._setting = _KEY if pg is None else "the backend of the Manager's pg"
        self._reductions: list[AttachedReduction] | None = []
        """None from the first step on."""
        self._backend: Backend | None = None
        """None until the first step, unless the script's process group needs no GPU."""
        # NCCL reads its variables in init_process_group.
        if needs_gpu(self._name):
            try:
                _checked(lambda: prepare(self._name))
            except RuntimeError as error:
                raise _Unavailable(f"{self._setting}: {error}") from error
        elif self._name == AUTO:
            _prepare_for_any_gpus()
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
        if self._reductions is not None:
            self._reductions.append(reduction)

    def first_start(self) -> None:
        if self._reductions is None:
            return
        reduced = {tensor.device for part in self._reductions for _, tensor in part.held_parameters()}
        devices = reduced or {tensor.device for tensor in self._optimized()}
        gpus = {device for device in devices if device.type == "cuda"}
        name = self._backend_name(reduced, has_gpus=bool(gpus))
        self._reductions = None
        if self._backend is not None:
            return
        if self._pg is None:
            logger.info("the backend between the groups is %s", name)
            self._pg = ProcessGroup(backend_name=name)
        if needs_gpu(name) and len(gpus) == 1:
            torch.cuda.set_device(*gpus)
        self._backend = _checked(self._pg.backend)

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        communicator = self._current()
        if self._pg is not None and communicator is not None and communicator is not self._pg.communicator:
            self._pg.install(communicator)

    def close(self, wait: bool) -> None:
        if self._pg is not None:
            self._pg.shutdown()

    def _backend_name(self, reduced: set[torch.device], has_gpus: bool) -> str:
        """Raises SettingsError if the named backend cannot reduce the tensors on the devices ``reduced``."""
        # Without a wrapped model, a script may pass tensors of any device to allreduce.
        if self._name != AUTO and not (reduced and self._name in BACKENDS):
            return self._name
        likely_type = "cuda" if has_gpus or _has_started_on_gpu() else "cpu"
        fix = "remove it" if self._pg is None else "pass pg=None"
        types = [device.type for device in reduced] or [likely_type]
        return choose(self._name, types, is_rocm=is_rocm(), setting=self._setting, fix=fix)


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


def _name_in_environment() -> str:
    name = os.environ.get(VARIABLE) or AUTO
    if name != AUTO and name not in BACKENDS:
        raise SettingsError(f"{VARIABLE} is {name!r}: it must be one of {', '.join([AUTO, *BACKENDS])}")
    return name


def _has_started_on_gpu() -> bool:
    if dist.is_initialized():
        return torch.cuda.is_available() and dist.get_backend() != "gloo"
    return torch.cuda.is_initialized()


def _prepare_for_any_gpus() -> None:
    """Set NCCL's variables if the model may come to be on a GPU. If it does, the first step raises any error."""
    # Unlike is_available, counting leaves the driver alone, so the script can still fork or choose the visible GPUs.
    if dist.is_nccl_available() and torch.cuda.device_count():
        from torchft_plus.core.communicators.nccl.backend import prepare_library

        with suppress(OSError, RuntimeError, ValueError):
            prepare_library()


def _checked[T](call: Callable[[], T]) -> T:
    try:
        return call()
    except ValueError as error:
        raise SettingsError(str(error)) from error
