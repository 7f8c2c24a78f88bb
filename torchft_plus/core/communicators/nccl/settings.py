"""Settings shared by the NCCL communicators of a process."""

from __future__ import annotations

from collections import deque
from contextlib import nullcontext
from dataclasses import dataclass, field

import torch

from torchft_plus.core.communicators.nccl.api import Nccl
from torchft_plus.core.device.memory import LibraryMemory
from torchft_plus.core.device.runtime import Priority, Runtime
from torchft_plus.core.process import deadlines

_STUCK_KERNEL_MS = 1_800_000
"""The wait for a kernel that still runs after its abort. Then the rank exits with status 75."""
DEFAULT_MAX_CTAS = 8


@dataclass(frozen=True, slots=True)
class NcclSettings:
    """The libraries, the GPU and the timeouts of a process's communicators."""

    nccl: Nccl
    runtime: Runtime
    device: torch.device
    """The rank's GPU, with an explicit index."""
    features: frozenset[str]
    max_ctas: int = DEFAULT_MAX_CTAS
    """Thread blocks per collective. A small kernel can run beside the trainer's in any launch order. RCCL may use more."""
    priority: Priority = "high"
    """The priority of each communicator's stream."""
    shares_queues: bool = False
    """See ``Communicator.shares_queues``."""
    grace_ms: int = round(1000 * deadlines.REVOKE_S)
    """How long to wait for peers to stop their kernels when there is no barrier, and for a library call to return."""
    abort_timeout_ms: int = round(1000 * deadlines.KERNELS_STOP_S)
    """Operations of a failed communicator fail when their kernels end, or after this time."""
    stuck_timeout_ms: int = _STUCK_KERNEL_MS
    """The process exits if a kernel outlives its abort by this time. Until then, it may just be held up by a paused rank."""
    unused_events: deque[int] = field(default_factory=deque[int])
    """Events for reuse. Destroying one needs the device context, which the thread that fails a communicator must not wait for."""
    overdue_s: dict[object, float] = field(default_factory=dict[object, float])
    """The handles that are being freed, each with the monotonic time from which its abort counts as hung."""
    memory: LibraryMemory = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "memory", LibraryMemory(self.runtime, self.device))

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
