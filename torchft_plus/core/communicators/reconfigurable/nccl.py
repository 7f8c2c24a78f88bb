"""The backends ``torch_nccl`` and ``torch_rccl``, which make no call of their own to NCCL.

They never shrink or grow, and rely on torch's watchdog for NCCL's errors.
"""

from __future__ import annotations

import os
from dataclasses import replace
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C import _distributed_c10d

from torchft_plus.core.communicators.base import Communicator, CommunicatorSpec
from torchft_plus.core.communicators.deadline import Cancelled, DeadlineExceeded, call_within
from torchft_plus.core.communicators.dispatch import as_process_group
from torchft_plus.core.communicators.errors import CommunicatorError, CommunicatorTimeout
from torchft_plus.core.communicators.local import LocalCommunicator
from torchft_plus.core.communicators.nccl.backend import require_gpu, set_variables
from torchft_plus.core.communicators.nccl.variables import max_ctas, queue_shortage, stream_priority
from torchft_plus.core.communicators.reconfigurable.handles import connect, require_reconfigure
from torchft_plus.core.communicators.reconfigurable.nccl_communicator import TorchNcclCommunicator
from torchft_plus.core.communicators.relay import relayed
from torchft_plus.core.device.memory import LibraryMemory
from torchft_plus.core.device.runtime import Priority, runtime
from torchft_plus.core.device.threads import note_training_thread
from torchft_plus.core.process import deadlines

_NEVER = timedelta(days=7)
"""torch's own timeout for an operation. It cannot be renewed while data moves, so the communicator keeps the deadline."""
_c10d: Any = _distributed_c10d  # A CPU build of torch, or an older one, lacks these names.


def prepare(name: str) -> None:
    """See ``BackendRow``. Raises like ``nccl.backend.prepare``."""
    require_reconfigure(name)
    require_gpu(name)
    if (
        not hasattr(_c10d, "ProcessGroupNCCL2")
        or not _unconnected(dist.HashStore(), 0, 1).supports_reconfigure
    ):
        raise RuntimeError(
            f"backend {name} needs a torch that was built with NCCL 2.28, RCCL 2.30.7 or newer:"
            f" install one, or use {name.removeprefix('torch_')}"
        )
    set_variables(frozenset({"revoke"}))


class TorchNcclBackend:
    """Creates communicators on the GPU that is current now."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._device = torch.device("cuda", torch.cuda.current_device())
        self._priority: Priority = stream_priority(os.environ)
        self._shares_queues = queue_shortage(os.environ) is not None
        self._memory = LibraryMemory(runtime(), self._device)

    def create(self, spec: CommunicatorSpec) -> Communicator:
        """See ``Backend``."""
        if spec.world_size > 1:
            return self._build(spec)
        alone = replace(spec, store=dist.HashStore(), rendezvous=None)
        kept: list[Communicator] = []

        def make_group() -> Any:
            kept.append(self._build(alone))
            return kept[0].process_group()

        return LocalCommunicator(spec, make_group, lambda: [communicator.retire() for communicator in kept])

    def release(self) -> None:
        """Do nothing: a retired communicator frees itself."""

    def _build(self, spec: CommunicatorSpec) -> TorchNcclCommunicator:
        def build() -> TorchNcclCommunicator:
            torch.cuda.set_device(self._device)
            runtime().enter_thread(self._device.index)
            self._memory.make_room(timeout_ms / 3000, spec.cancelled.is_set)
            backend = _unconnected(spec.store, spec.rank, spec.world_size)
            with relayed(spec):
                connect(backend, spec)
            group = as_process_group(backend, "CUSTOM", "cuda")
            return TorchNcclCommunicator(
                spec, group, self._device, self._priority, self._shares_queues, self._memory
            )

        timeout_ms = (spec.build_timeout_ms or spec.timeout_ms) + deadlines.BUILD_MARGIN_MS
        try:
            return call_within(timeout_ms, build, "nccl build", TorchNcclCommunicator.retire, spec.cancelled)
        except RuntimeError as error:
            late = isinstance(error, CommunicatorTimeout | DeadlineExceeded)
            reason = (
                "the quorum was abandoned" if isinstance(error, Cancelled) else str(error).partition("\n")[0]
            )
            if not (late or isinstance(error, Cancelled | CommunicatorError)):
                reason = self._memory.explain(reason, str(error))
            purpose = "a link test" if spec.is_test else f"quorum {spec.quorum_id}"
            raise (CommunicatorTimeout if late else CommunicatorError)(
                f"the {self._name} communicator of {purpose} could not be built: {reason}",
                getattr(error, "peer_rank", None),
            ) from error


def make(name: str) -> TorchNcclBackend:
    """See ``BackendRow``."""
    prepare(name)
    backend = TorchNcclBackend(name)
    note_training_thread()
    return backend


def _unconnected(store: dist.Store, rank: int, size: int) -> Any:
    options = _c10d.ProcessGroupNCCL2.Options()
    options.enable_reconfigure = True
    options._timeout = _NEVER
    options.config.max_ctas = max_ctas(os.environ)
    return _c10d.ProcessGroupNCCL2(store, rank, size, options)
