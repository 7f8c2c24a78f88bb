"""Digests that a device is still computing. Their sums are copied to the host as soon as they exist."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

import torch
import xxhash

from torchft_plus.core.device.runtime import has_passed
from torchft_plus.core.device.threads import record_event
from torchft_plus.core.state.model.batched_sums import batched_sums, chunks_in
from torchft_plus.core.state.model.digest import host_digest


class QueuedSums:
    """Copies ``sums`` to the host on the current stream of their device, without waiting."""

    def __init__(self, sums: torch.Tensor) -> None:
        self._copied = torch.empty(len(sums), dtype=torch.int64, device="cpu", pin_memory=True)
        self._copied.copy_(sums, non_blocking=True)
        self._event = record_event(sums.device)

    @property
    def ready(self) -> bool:
        """Whether ``read`` would return at once."""
        return has_passed(self._event)

    def read(self) -> bytes:
        """Return the sums, eight bytes each. Waits only for the work that was queued before them."""
        if not self.ready:
            self._event.synchronize()
        return self._copied.numpy().tobytes()


class QueuedDigests:
    """A digest of each of some 1-D uint8 tensors, as they are now. All on one accelerator share a few kernels."""

    def __init__(self, data: Sequence[torch.Tensor]) -> None:
        self._digests = [host_digest([piece]) if piece.is_cpu else 0 for piece in data]
        self._sizes = [piece.numel() for piece in data]
        by_device: dict[torch.device, list[int]] = {}
        for place, piece in enumerate(data):
            if not piece.is_cpu:
                by_device.setdefault(piece.device, []).append(place)
        self._queued = [
            (places, QueuedSums(batched_sums([data[place] for place in places])))
            for places in by_device.values()
        ]

    @property
    def ready(self) -> bool:
        """Whether ``read`` would return at once."""
        return all(sums.ready for _, sums in self._queued)

    def read(self) -> list[int]:
        """Return the digests, in the order of the tensors."""
        while self._queued:
            places, queued = self._queued.pop()
            sums = queued.read()
            ends = accumulate((8 * chunks_in(self._sizes[place]) for place in places), initial=0)
            for place, (start, end) in zip(places, pairwise(ends), strict=True):
                self._digests[place] = xxhash.xxh3_64_intdigest(sums[start:end])
        return self._digests
