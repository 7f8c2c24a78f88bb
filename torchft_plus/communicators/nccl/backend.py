"""Creates the NCCL communicators of one process group, and passes each old one to the build of the next."""

from __future__ import annotations

import atexit
import logging
import os
import threading
import time
import weakref
from dataclasses import replace

import torch
import torch.distributed as dist

from torchft_plus.communicators.base import Communicator, CommunicatorSpec
from torchft_plus.communicators.deadline import DeadlineExceeded, call_within
from torchft_plus.communicators.errors import CommunicatorError, CommunicatorTimeout
from torchft_plus.communicators.local import LocalCommunicator
from torchft_plus.communicators.nccl.api import Nccl
from torchft_plus.communicators.nccl.build import Build
from torchft_plus.communicators.nccl.communicator import NcclCommunicator
from torchft_plus.communicators.nccl.handle import free
from torchft_plus.communicators.nccl.settings import (
    NcclSettings,
    max_ctas,
    prepare_environment,
    wanted_features,
)
from torchft_plus.device.environment import TORCH_DEFAULTS
from torchft_plus.device.runtime import DeviceError, is_rocm, runtime
from torchft_plus.device.threads import note_training_thread

logger = logging.getLogger(__name__)

_BUILD_GRACE_MS = 500
_EXIT_S = 0.5
_all_communicators: weakref.WeakSet[NcclCommunicator] = weakref.WeakSet()


def prepare(name: str = "nccl") -> Nccl:
    """Load the library and set the environment variables that communicators need. Call it before ``init_process_group``.

    Raises:
        RuntimeError: This torch build or this machine does not support the backend.
        ValueError: An environment variable is invalid.
    """
    if name == "rccl" and not is_rocm():
        raise RuntimeError("backend rccl needs a ROCm build of torch: install one, or use nccl or gloo")
    if not dist.is_nccl_available():
        raise RuntimeError(f"backend {name} is not built into this torch: install a GPU build, or use gloo")
    if not torch.cuda.is_available():
        raise RuntimeError(f"backend {name} needs a GPU, but torch finds none on this machine: use gloo")
    nccl = Nccl.of_torch()
    new = prepare_environment(wanted_features(nccl, os.environ), os.environ)
    if new:
        text = " ".join(f"{variable}={value}" for variable, value in new.items())
        late = dist.is_initialized() and "nccl" in dist.get_backend_config()
        advice = ". init_process_group has already run, so export these variables at launch" if late else ""
        level = logging.WARNING if new.keys() - TORCH_DEFAULTS.keys() else logging.INFO
        logger.log(level, "setting %s so that this process survives a peer's death%s", text, advice)
    return nccl


class NcclBackend:
    """The ``Backend`` for NCCL, and for RCCL on a ROCm build of torch."""

    def __init__(self, settings: NcclSettings, name: str = "nccl") -> None:
        self.name = name
        self._settings = settings
        self._lock = threading.Lock()
        self._communicators: list[NcclCommunicator] = []

    def create(self, spec: CommunicatorSpec) -> Communicator:
        """See ``Backend``. The caller must have retired the previous communicator."""
        if spec.world_size > 1:
            return self._build(spec, self._claim_old())
        self.release()
        alone = replace(spec, store=dist.HashStore(), rendezvous=None)
        return LocalCommunicator(spec, lambda: self._build(alone, []).process_group())

    def release(self) -> None:
        """See ``Backend``."""
        free(self._settings, [communicator.handle for communicator in self._claim_old()], after_grace=True)

    def _claim_old(self) -> list[NcclCommunicator]:
        with self._lock:
            old = [one for one in self._communicators if one.error or one.spec.world_size == 1]
            self._communicators = [one for one in self._communicators if one not in old]
        for communicator in old:
            communicator.retire()
        return [communicator for communicator in old if communicator.claim()]

    def _build(self, spec: CommunicatorSpec, old: list[NcclCommunicator]) -> NcclCommunicator:
        build, started_s = Build(spec, self._settings, old), time.monotonic()
        subject = f"the {self.name} communicator of quorum {spec.quorum_id}"
        try:
            communicator = call_within(
                build.timeout_ms + _BUILD_GRACE_MS, build.run, "nccl build", NcclCommunicator.retire
            )
        except RuntimeError as error:
            if isinstance(error, DeviceError):
                spec.end_process(self._settings.describe(error))
            build.abandon()
            kind = (
                CommunicatorTimeout
                if isinstance(error, CommunicatorTimeout | DeadlineExceeded)
                else CommunicatorError
            )
            raise kind(f"{subject} could not be built: {error}", getattr(error, "peer_rank", None)) from error
        with self._lock:
            self._communicators.append(communicator)
            _all_communicators.add(communicator)
        logger.info(
            "%s was built by %s in %.3f s", subject, communicator.plan.way, time.monotonic() - started_s
        )
        return communicator


def make(name: str) -> NcclBackend:
    """Create the backend for the current device, using the libraries that torch has loaded. Raises like ``prepare``."""
    nccl, device = prepare(name), torch.device("cuda", torch.cuda.current_device())
    note_training_thread()
    settings = NcclSettings(nccl, runtime(), device, wanted_features(nccl, os.environ), max_ctas(os.environ))
    logger.info(
        "%s %s between replicas on %s, with at most %d CTAs; a quorum changes by %s",
        "RCCL" if is_rocm() else "NCCL",
        nccl.version,
        device,
        settings.max_ctas,
        ", ".join([*sorted(settings.features), "abort and init"]),
    )
    return NcclBackend(settings, name)


@atexit.register
def _stop_all() -> None:
    """Stop running kernels at exit, since the driver's teardown would wait for them. Nothing is freed: that could hang."""
    communicators = list(_all_communicators)
    for communicator in communicators:
        communicator.retire()
    for communicator in communicators:
        communicator.quiet.wait(_EXIT_S)


os.register_at_fork(after_in_child=_all_communicators.clear)
