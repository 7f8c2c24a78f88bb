"""Creates the NCCL communicators of one process group, and passes each old one to the build of the next."""

from __future__ import annotations

import atexit
import logging
import os
import threading
import time
import weakref
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist

from torchft_plus.core.communicators.base import Communicator, CommunicatorSpec
from torchft_plus.core.communicators.deadline import Cancelled, DeadlineExceeded, call_within
from torchft_plus.core.communicators.errors import CommunicatorError, CommunicatorTimeout
from torchft_plus.core.communicators.local import LocalCommunicator
from torchft_plus.core.communicators.nccl.api import Nccl, NcclError
from torchft_plus.core.communicators.nccl.build import Build
from torchft_plus.core.communicators.nccl.communicator import NcclCommunicator
from torchft_plus.core.communicators.nccl.handle import free, hung_aborts
from torchft_plus.core.communicators.nccl.leaks import (
    MAX_BLOCKED_BUILDS,
    MAX_BLOCKED_TESTS,
    MAX_HUNG_ABORTS,
    may_restart_as_oldest,
    may_restart_in_turn,
)
from torchft_plus.core.communicators.nccl.settings import NcclSettings
from torchft_plus.core.communicators.nccl.variables import (
    max_ctas,
    prepare_environment,
    queue_shortage,
    stream_priority,
    wanted_features,
)
from torchft_plus.core.device.environment import TORCH_DEFAULTS, WITHOUT_RAS, watchdog_floor_s
from torchft_plus.core.device.runtime import DeviceError, is_rocm, runtime
from torchft_plus.core.device.threads import note_training_thread
from torchft_plus.core.process import deadlines

logger = logging.getLogger(__name__)

stopped_at_exit: weakref.WeakSet[Any] = weakref.WeakSet()
"""The communicators that launch kernels, including those on torch's own backend. Each has ``retire`` and ``quiet``."""


def prepare(name: str = "nccl") -> Nccl:
    """Load the library and set the environment variables that communicators need. Call it before ``init_process_group``.

    Raises:
        RuntimeError: This torch build or this machine does not support the backend.
        ValueError: An environment variable is invalid.
    """
    require_gpu(name)
    return prepare_library()


def prepare_library() -> Nccl:
    """Like ``prepare``, but without looking for a GPU, which initializes the driver."""
    nccl = Nccl.of_torch()
    set_variables(wanted_features(nccl, os.environ))
    return nccl


def require_gpu(name: str) -> None:
    """Raise RuntimeError unless torch has NCCL and a GPU for the backend ``name``."""
    if name.endswith("rccl") and not is_rocm():
        raise RuntimeError(f"backend {name} needs a ROCm build of torch: install one, or name no backend")
    if not dist.is_nccl_available():
        raise RuntimeError(
            f"backend {name} is not built into this torch: install a GPU build, or name no backend"
        )
    if not torch.cuda.is_available():
        raise RuntimeError(
            f"backend {name} needs a GPU, but torch finds none on this machine: name no backend"
        )


def set_variables(features: frozenset[str]) -> None:
    """Set and log the environment variables that a library with these features needs. Raises ValueError."""
    new = prepare_environment(features, os.environ)
    if new:
        text = " ".join(f"{variable}={value}" for variable, value in new.items())
        late = dist.is_initialized() and "nccl" in dist.get_backend_config()
        advice = ". init_process_group has already run, so export these variables at launch" if late else ""
        routine = TORCH_DEFAULTS if late else TORCH_DEFAULTS | WITHOUT_RAS
        level = logging.WARNING if new.keys() - routine.keys() else logging.INFO
        logger.log(level, "setting %s so that this process survives a peer's death%s", text, advice)


class NcclBackend:
    """The ``Backend`` for NCCL, and for RCCL on a ROCm build of torch."""

    carries_state = True

    def __init__(self, settings: NcclSettings, name: str = "nccl") -> None:
        self.name = name
        self._settings = settings
        self._lock = threading.Lock()
        self._communicators: list[NcclCommunicator] = []
        self._blocked: list[Build] = []
        self._blocked_tests: list[Build] = []
        self._watchdog_warned = False

    def create(self, spec: CommunicatorSpec) -> Communicator:
        """See ``Backend``. Unless ``spec.ahead``, the caller must have retired the previous communicator."""
        if spec.is_test:
            return self._build(spec, [])
        if spec.world_size > 1:
            self._check_watchdog(spec)
            if not spec.ahead:
                self._check_leaks(spec)
            # A communicator that is built ahead must leave the running one alone (rule M24).
            return self._build(spec, [] if spec.ahead else self._claim_old())
        self.release()
        alone = replace(spec, store=dist.HashStore(), rendezvous=None)
        return LocalCommunicator(spec, lambda: self._build(alone, []).process_group())

    def release(self) -> None:
        """See ``Backend``."""
        free(self._settings, [communicator.handle for communicator in self._claim_old()], after_grace=True)

    def _claim_old(self) -> list[NcclCommunicator]:
        with self._lock:
            old = [
                existing
                for existing in self._communicators
                # A ``LocalCommunicator`` does not retire the single-rank communicator that was built for it.
                if existing.error or existing.spec.world_size == 1
            ]
            self._communicators = [existing for existing in self._communicators if existing not in old]
        for communicator in old:
            communicator.retire()
        return [communicator for communicator in old if communicator.claim()]

    def _build(self, spec: CommunicatorSpec, old: list[NcclCommunicator]) -> NcclCommunicator:
        build = Build(spec, self._settings, old)
        started_s = time.monotonic()
        purpose = "a link test" if spec.is_test else f"quorum {spec.quorum_id}"
        subject = f"the {self.name} communicator of {purpose}"
        try:
            communicator = call_within(
                build.timeout_ms + deadlines.BUILD_MARGIN_MS,
                build.run,
                "nccl build",
                self._discard,
                spec.cancelled,
            )
        except RuntimeError as error:
            if isinstance(error, DeviceError):
                spec.end_process(self._settings.describe(error))
            build.abandon()
            if build.in_library and spec.is_test:
                with self._lock:
                    self._blocked_tests.append(build)
            elif build.in_library:
                self._note_blocked(build, spec)
            if isinstance(error, Cancelled):
                raise CommunicatorError(f"{subject} could not be built: the quorum was abandoned") from error
            kind = (
                CommunicatorTimeout
                if isinstance(error, CommunicatorTimeout | DeadlineExceeded)
                else CommunicatorError
            )
            reason = self._settings.memory.explain(str(error)) if isinstance(error, NcclError) else error
            raise kind(
                f"{subject} could not be built: {reason}", getattr(error, "peer_rank", None)
            ) from error
        with self._lock:
            # A link test's communicator frees itself, and must never become a parent.
            if not spec.is_test:
                self._communicators.append(communicator)
            stopped_at_exit.add(communicator)
        logger.info(
            "%s was built by %s in %.3f s", subject, communicator.plan.way, time.monotonic() - started_s
        )
        return communicator

    def _discard(self, communicator: NcclCommunicator) -> None:
        """Free a communicator whose build finished after it was abandoned."""
        communicator.retire()
        if communicator.claim():
            free(self._settings, [communicator.handle], after_grace=True)

    def _note_blocked(self, build: Build, spec: CommunicatorSpec) -> None:
        """Count an abandoned build that is still in the library, and restart this process if too many have piled up.

        All survivors collect them at the same time, so only the oldest member restarts, and only if others hold the state.
        """
        with self._lock:
            self._blocked = [*(blocked for blocked in self._blocked if blocked.in_library), build]
            count = len(self._blocked)
        message = f"{count} abandoned {self.name} build(s) are blocked in the library, each holding GPU memory and a CPU core"
        if count > MAX_BLOCKED_BUILDS and may_restart_as_oldest(spec):
            spec.end_process(f"{message}; restarting this process to free them")
        else:
            logger.warning("%s until the call returns or this process exits; training continues", message)

    def _check_leaks(self, spec: CommunicatorSpec) -> None:
        """Restart this process if hung aborts or the blocked builds of link tests have piled up, and others hold the state."""
        with self._lock:
            self._blocked_tests = [build for build in self._blocked_tests if build.in_library]
            tests = len(self._blocked_tests)
        aborts = hung_aborts(self._settings)
        if not (aborts or tests):
            return
        message = (
            f"{aborts} abort(s) and {tests} build(s) of link tests have not returned from {self.name},"
            " each holding GPU memory and a thread"
        )
        if (aborts > MAX_HUNG_ABORTS or tests > MAX_BLOCKED_TESTS) and may_restart_in_turn(spec):
            spec.end_process(f"{message}; restarting this process to free them")
        else:
            logger.warning("%s; training continues", message)

    def _check_watchdog(self, spec: CommunicatorSpec) -> None:
        """Warn once if torch's watchdog would end this process before our timeout can stop a kernel that blocks the device."""
        if self._watchdog_warned or not spec.is_between_groups or not dist.is_initialized():
            return
        if dist.get_world_size() == 1 or "nccl" not in dist.get_backend_config():
            return
        world: Any = dist.group.WORLD
        seconds = world._get_backend(self._settings.device).options._timeout.total_seconds()
        if seconds < (floor_s := watchdog_floor_s(spec.timeout_ms)):
            self._watchdog_warned = True
            logger.warning(
                "torch's process group times out after %g s, before a stalled collective between groups is aborted, so one"
                " stall can end every group: pass a timeout of at least %d s to init_process_group",
                seconds,
                floor_s,
            )


def make(name: str) -> NcclBackend:
    """Create the backend for the current device, using the libraries that torch has loaded. Raises like ``prepare``."""
    nccl = prepare(name)
    device = torch.device("cuda", torch.cuda.current_device())
    note_training_thread()
    shortage = queue_shortage(os.environ)
    settings = NcclSettings(
        nccl,
        runtime(),
        device,
        wanted_features(nccl, os.environ),
        max_ctas(os.environ),
        stream_priority(os.environ),
        shares_queues=shortage is not None,
    )
    version = ".".join(map(str, nccl.version))
    logger.info(
        "using %s between replicas on %s, on a %s-priority stream with %s; quorum changes use %s",
        f"{'RCCL' if is_rocm() else 'NCCL'} {version}",
        f"{device} ({torch.cuda.get_device_name(device)})",
        settings.priority,
        "as many thread blocks as RCCL chooses"
        if is_rocm()
        else f"at most {settings.max_ctas} thread blocks",
        ", ".join([*sorted(settings.features), "abort and init"]),
    )
    if shortage:
        logger.warning(
            "%s, so collectives within and between groups may share a hardware queue: gradients are reduced after the"
            " backward pass instead of during it, unless reduce_after_backward is 'never'",
            shortage,
        )
    if is_rocm() and (2, 27, 0) <= nccl.version < (2, 30, 7):
        logger.warning(
            "RCCL %s cannot cancel an init, so a peer's death during one may leak a thread and its GPU buffers;"
            " RCCL 2.30.7 fixes this",
            version,
        )
    return NcclBackend(settings, name)


@atexit.register
def _stop_all() -> None:
    """Stop running kernels at exit, since the driver's teardown would wait for them. Nothing is freed: that could hang."""
    communicators = list(stopped_at_exit)
    for communicator in communicators:
        communicator.retire()
    for communicator in communicators:
        communicator.quiet.wait(deadlines.CLOSE_S)


os.register_at_fork(after_in_child=stopped_at_exit.clear)
