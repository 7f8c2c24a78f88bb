"""Memory for the copies of a snapshot, with its pages faulted in ahead of time. No sockets.

The kernel zeroes each page on its first write, which takes five times as long as the copy itself. A donor can do
that early, as soon as readers are announced. It prepares only the last third of the data, which they fetch last: if
they finish within a step, nothing is copied, and every prefaulted page has raised the peak for nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch

from torchft_plus.core.state.model.manifest import TensorSpec
from torchft_plus.core.state.model.pages import populate

_PART_BYTES = 1 << 20
"""Bytes per ``madvise`` call. A thread that maps memory is blocked during the call, for less than a millisecond."""
_SHARE = 1 / 3
"""With Adam, this share of the state is one copy of the weights."""
LEAST_BYTES = 8 << 20
"""Smaller state is not prefaulted, because copying it takes only a few milliseconds."""


@dataclass(frozen=True, slots=True)
class DataLayout:
    """The size of a snapshot's data, and which parts of it are in host memory."""

    size_bytes: int
    host: tuple[tuple[int, int], ...]
    """Byte ranges of the data that belong to host tensors."""

    @classmethod
    def of(cls, specs: Sequence[TensorSpec]) -> DataLayout:
        """Return the layout of the tensors in ``specs``."""
        host: list[tuple[int, int]] = []
        for spec in specs:
            if spec.device != "cpu" or not spec.size_bytes:
                continue
            start = spec.offset
            if host and host[-1][1] == start:  # Merge with the range that ends here.
                start, _ = host.pop()
            host.append((start, spec.end))
        return cls(specs[-1].end if specs else 0, tuple(host))

    @property
    def host_bytes(self) -> int:
        """Total size of the host tensors."""
        return sum(end - start for start, end in self.host)


class PrefaultedMemory:
    """A memory block for the copies of one snapshot.

    Args:
        layout: The expected layout of the snapshot's data.

    Raises:
        RuntimeError: The allocation failed.
    """

    def __init__(self, layout: DataLayout) -> None:
        self.block = torch.empty(layout.size_bytes, dtype=torch.uint8)
        self._parts = _parts(layout)
        self._stopped = threading.Event()

    def stop(self) -> None:
        """Stop prefaulting. Safe to call from any thread."""
        self._stopped.set()

    def make(self) -> None:
        """Fault the pages in, back to front like the copies, until done or stopped. Run on a separate thread."""
        for start, end in self._parts:
            if self._stopped.is_set() or not populate(self.block, start, end):
                return  # old kernel or out of memory: the copies will fault the pages in


def _parts(layout: DataLayout) -> Iterator[tuple[int, int]]:
    left_bytes = round(_SHARE * layout.host_bytes)
    for start, end in reversed(layout.host):
        while end > start and left_bytes:
            first = max(start, end - min(_PART_BYTES, left_bytes))
            yield first, end
            left_bytes -= end - first
            end = first
