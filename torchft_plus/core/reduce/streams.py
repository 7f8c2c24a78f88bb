"""Orders the packing of staging memory: no-ops on a CPU, and a dedicated stream on a GPU."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Protocol

import torch

from torchft_plus.core.device.threads import side_stream
from torchft_plus.core.internals.check import Feature, require


class Streams(Protocol):
    """The stream operations that a reduction needs from its device."""

    current: Callable[[], int]
    """Returns a number that identifies the current stream. It runs no Python, because every gradient hook calls it."""

    def mark(self) -> Any:
        """Return a mark of the work queued on the current stream so far."""
        ...

    def produced(self) -> None:
        """Record that the current stream produces gradients or reads the staging."""
        ...

    def producers(self) -> list[Any]:
        """Return a mark for each stream that ever called ``produced``. There are few, however many parameters. Any thread."""
        ...

    def packing(self, marks: list[Any]) -> AbstractContextManager[Any]:
        """Run the block's work after all ``marks``."""
        ...

    def follow(self, mark: Any) -> None:
        """Make the current stream wait for ``mark``."""
        ...

    def keep(self, tensor: torch.Tensor) -> None:
        """Keep the memory of ``tensor``, allocated on another stream, from being reused until the current stream is done."""
        ...

    def capturing(self) -> bool:
        """Return whether the current stream is being captured into a graph, in which case nothing may be launched."""
        ...


class HostStreams:
    """No-op streams for the CPU, which runs operations synchronously."""

    def __init__(self) -> None:
        self.current: Callable[[], int] = int

    def mark(self) -> Any:
        return None

    def produced(self) -> None:
        pass

    def producers(self) -> list[Any]:
        return []

    def packing(self, marks: list[Any]) -> AbstractContextManager[Any]:
        del marks
        return nullcontext()

    def follow(self, mark: Any) -> None:
        pass

    def keep(self, tensor: torch.Tensor) -> None:
        pass

    def capturing(self) -> bool:
        return False


class CudaStreams:
    """CUDA streams, ordered by events, because hooks may run on other streams (FSDP2's post-reduce stream).

    ``.grad`` needs no ``record_stream``: it lives until the vote, which follows the operations.
    """

    def __init__(self, device: torch.device) -> None:
        self._stream = side_stream(device, "packing")
        self._producers: dict[int, torch.cuda.Stream] = {}
        require(Feature.CUDA)
        raw_stream: Callable[[int], int] = torch._C._cuda_getCurrentRawStream  # pyright: ignore[reportPrivateUsage]
        self.current: Callable[[], int] = partial(raw_stream, self._stream.device.index)

    def mark(self) -> Any:
        event = torch.cuda.Event()
        event.record(torch.cuda.current_stream(self._stream.device))
        return event

    def produced(self) -> None:
        if (handle := self.current()) not in self._producers:
            self._producers[handle] = torch.cuda.current_stream(self._stream.device)

    def producers(self) -> list[Any]:
        return [stream.record_event() for stream in self._producers.values()]

    def packing(self, marks: list[Any]) -> AbstractContextManager[Any]:
        for event in marks:
            self._stream.wait_event(event)
        return torch.cuda.stream(self._stream)

    def follow(self, mark: Any) -> None:
        torch.cuda.current_stream(self._stream.device).wait_event(mark)

    def keep(self, tensor: torch.Tensor) -> None:
        tensor.record_stream(torch.cuda.current_stream(self._stream.device))

    def capturing(self) -> bool:
        return torch.cuda.is_current_stream_capturing()


def streams_for(device: torch.device) -> Streams:
    """Return the ``Streams`` for ``device``."""
    return CudaStreams(device) if device.type == "cuda" else HostStreams()
