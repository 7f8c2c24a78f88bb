"""Settings shared by the NCCL communicators of a process, and the environment variables that they need or forbid."""

from __future__ import annotations

import logging
import os
import re
from collections import deque
from collections.abc import Mapping, MutableMapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path

import torch

from torchft_plus.communicators.nccl.api import FEATURES, Nccl
from torchft_plus.device.environment import RCCL_DEFAULTS, TORCH_DEFAULTS, WITHOUT_REVOKE
from torchft_plus.device.runtime import Runtime, is_rocm

logger = logging.getLogger(__name__)

DEFAULT_MAX_CTAS = 8
_FORBIDDEN = {
    "NCCL_COMM_BLOCKING": "a blocking communicator cannot be aborted when a peer dies",
    "NCCL_COMM_ID": "all communicators would meet at one address",
    "NCCL_LAUNCH_ORDER_IMPLICIT": "the trainer's collectives would wait behind those of a dead replica",
}


@dataclass(frozen=True, slots=True)
class NcclSettings:
    """The libraries, the GPU and the timeouts of a process's communicators."""

    nccl: Nccl
    runtime: Runtime
    device: torch.device
    """The rank's GPU, with an explicit index."""
    features: frozenset[str]
    max_ctas: int = DEFAULT_MAX_CTAS
    """Thread blocks per collective. A small kernel can run beside the trainer's, whatever the launch order."""
    grace_ms: int = 2_000
    """How long to wait for peers to stop their kernels when there is no barrier, and for a library call to return."""
    abort_timeout_ms: int = 10_000
    """Operations of a failed communicator fail when their kernels end, or after this time."""
    stuck_timeout_ms: int = 120_000
    """The process exits if a kernel outlives its abort by this time, because any device synchronization would hang."""
    unused_events: deque[int] = field(default_factory=deque[int])
    """Events for reuse. Destroying one needs the device context, which the thread that fails a communicator must not wait for."""

    def enter_thread(self) -> None:
        """Bind the calling thread to the GPU. Every thread of a communicator calls this first."""
        self.runtime.enter_thread(self.device.index)

    def mark_inputs(self) -> int:
        """Record an event on the caller's current stream. Return the event to ``unused_events`` after use.

        Raises:
            ValueError: That stream is being captured into a graph.
        """
        on_gpu = self.device.type == "cuda"  # The fake library of the tests takes host tensors too.
        with torch.cuda.device(self.device) if on_gpu else nullcontext():
            stream = torch.cuda.current_stream(self.device).cuda_stream if on_gpu else 0
            if self.runtime.is_capturing(stream):
                raise ValueError(
                    "a collective between replicas cannot be captured into a CUDA graph, because the members change: run it eagerly"
                )
            return self.mark(stream)

    def mark(self, stream: int) -> int:
        """Record an event on ``stream``. Call it from a thread that is bound to the GPU."""
        try:
            event = self.unused_events.pop()
        except IndexError:
            event = self.runtime.create_event()
        self.runtime.record(event, stream)
        return event

    def describe(self, error: Exception) -> str:
        """Return the exit message of a process whose device has failed."""
        return f"{self.device} has an unrecoverable error, so this process must be restarted ({str(error).splitlines()[0]})"


def wanted_features(nccl: Nccl, environment: Mapping[str, str]) -> frozenset[str]:
    """Return the library's features that ``TORCHFT_PLUS_NCCL_WITHOUT`` does not disable. Raises ValueError."""
    text = environment.get("TORCHFT_PLUS_NCCL_WITHOUT", "")
    without = set(text.replace(",", " ").split())
    if without - FEATURES.keys():
        raise ValueError(f"TORCHFT_PLUS_NCCL_WITHOUT is {text!r}: name some of {', '.join(FEATURES)}")
    return nccl.features - without


def max_ctas(environment: Mapping[str, str]) -> int:
    """Parse ``TORCHFT_PLUS_NCCL_MAX_CTAS``. Raises ValueError."""
    text = environment.get("TORCHFT_PLUS_NCCL_MAX_CTAS") or str(DEFAULT_MAX_CTAS)
    if not (text.isdecimal() and 1 <= int(text) <= 64):
        raise ValueError(f"TORCHFT_PLUS_NCCL_MAX_CTAS is {text!r}: give 1 to 64")
    return int(text)


def prepare_environment(features: frozenset[str], environment: MutableMapping[str, str]) -> dict[str, str]:
    """Set the variables that communicators need, unless the user has. The libraries read them once, at their first communicator.

    Returns:
        The variables that this call has set.

    Raises:
        ValueError: A variable, in the environment or a configuration file, would let a peer's death hang this process.
    """
    given = _configuration_files(environment) | dict(environment)
    for name, why in _FORBIDDEN.items():
        if given.get(name, "") not in ("", "0"):
            raise ValueError(f"{name} is {given[name]!r}, and {why}: unset it, in nccl.conf too")
    if given.get("CUDA_DEVICE_MAX_CONNECTIONS") == "1" and given.get("WORLD_SIZE", "1") != "1":
        raise ValueError(
            "CUDA_DEVICE_MAX_CONNECTIONS is 1, so collectives inside and between groups could block each other: unset it"
        )
    needed = RCCL_DEFAULTS if is_rocm() else {} if "revoke" in features else WITHOUT_REVOKE
    if is_rocm() and "revoke" not in features:
        logger.warning(
            "this RCCL has no ncclCommRevoke: an abort may fault a survivor on the same machine (docs/gpus.md)"
        )
    # Even a revoke frees the proxy's buffers. NCCL takes cuMem by itself where it can, so that is not forced here.
    for name, value in (needed or {"NCCL_CUMEM_ENABLE": "1"}).items():
        if given.get(name, value) != value:
            logger.warning(
                "%s is %s, so aborting a collective may crash or hang a surviving rank: set it to %s",
                name,
                given[name],
                value,
            )
    missing = {name: value for name, value in (TORCH_DEFAULTS | needed).items() if name not in given}
    environment.update(missing)
    return missing


def _configuration_files(environment: Mapping[str, str]) -> dict[str, str]:
    own = environment.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf")
    texts = [
        Path(path).read_text(errors="replace") for path in ("/etc/nccl.conf", own) if os.access(path, os.R_OK)
    ]
    return dict(re.findall(r"^(\w+)=(\S*)", "\n".join(texts), re.MULTILINE))
