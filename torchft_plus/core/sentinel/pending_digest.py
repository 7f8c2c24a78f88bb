"""A digest in progress, of one slice of the state at one head."""

from __future__ import annotations

import threading
from collections.abc import Sequence

import torch

from torchft_plus.core.device.runtime import has_passed
from torchft_plus.core.device.threads import record_event
from torchft_plus.core.sentinel.hasher import Hasher, digest_now
from torchft_plus.core.sentinel.shared import Bytes
from torchft_plus.core.state.model.digest import combine, device_digest, host_digest, unsigned
from torchft_plus.pb import peer_pb2 as pb

INLINE_BYTES = 1 << 20
"""Up to this size, digesting inline is faster than handing the work to another thread."""


class PendingDigest:
    """The digest of some units. Create and query it on the training thread.

    Parts that a forward pass may change are digested, and copied into ``kept``, before the constructor returns. Parts on
    an accelerator are digested by kernels on the current stream.

    Args:
        label: Identifies the slice and the head.
        units: The current bytes of each unit.
        hasher: Digests large host tensors in the background.
    """

    def __init__(self, label: pb.SliceDigest, units: Sequence[Sequence[Bytes]], hasher: Hasher) -> None:
        self.label = label
        self.kept: dict[str, list[torch.Tensor]] = {}
        """Copies of the parts that a forward pass may change, by name."""
        self.size_bytes = sum(piece.data.numel() for unit in units for piece in unit)
        self.host_bytes = 0
        self.seconds = 0.0
        """CPU time spent on ``host_bytes``."""
        self._lock = threading.Lock()
        self._digests: list[int | None] = [None] * len(units)
        self._torn = False
        self._open = 0
        self._on_device: dict[int, torch.Tensor] = {}
        inline = self.size_bytes <= INLINE_BYTES
        for number, unit in enumerate(units):
            self._begin(number, unit, inline, hasher)
        self._copied, self._event = self._copy_to_host()

    def _begin(self, number: int, unit: Sequence[Bytes], inline: bool, hasher: Hasher) -> None:
        if unit[0].at_once:
            for piece in unit:
                self.kept.setdefault(piece.part.name, []).append(piece.data.clone())
        if unit[0].data.device.type != "cpu":
            data = [piece.data for piece in unit]
            self._on_device[number] = device_digest(data[0] if len(data) == 1 else torch.cat(data))
        elif inline or unit[0].at_once:
            self._take(number, sum(len(piece.data) for piece in unit), *digest_now(unit))
        else:
            self._open += 1
            size_bytes = sum(len(piece.data) for piece in unit)

            def result(digest: int | None, seconds: float) -> None:
                self._take(number, size_bytes, digest, seconds)
                with self._lock:
                    self._open -= 1

            hasher.submit(unit, result)

    def _take(self, number: int, size_bytes: int, digest: int | None, seconds: float) -> None:
        with self._lock:
            self._digests[number] = digest
            self._torn = self._torn or digest is None
            self.host_bytes += size_bytes
            self.seconds += seconds

    def _copy_to_host(self) -> tuple[torch.Tensor | None, torch.Event | None]:
        if not self._on_device:
            return None, None
        results = torch.stack(list(self._on_device.values()))
        copied = torch.empty(len(results), dtype=torch.int64, pin_memory=True)
        copied.copy_(results, non_blocking=True)
        return copied, record_event(results.device)

    @property
    def ready(self) -> bool:
        """Whether the digest is complete."""
        with self._lock:
            return self._open == 0 and (self._event is None or has_passed(self._event))

    def synchronize(self) -> None:
        """Wait for the accelerator. Use ``Hasher.drain`` to wait for the host."""
        if self._event is not None:
            self._event.synchronize()

    def result(self) -> int | None:
        """Return the digest once ``ready``, or None if the memory was modified meanwhile."""
        if self._copied is not None:
            for number, value in zip(self._on_device, self._copied.tolist(), strict=True):
                self._digests[number] = unsigned(value)
        if self._torn:
            return None
        return combine([self.label.layout, *(digest for digest in self._digests if digest is not None)])


def part_digest(data: Sequence[torch.Tensor]) -> int:
    """Digest the byte ranges of one part synchronously."""
    parts = [
        host_digest([tensor]) if tensor.device.type == "cpu" else unsigned(int(device_digest(tensor).item()))
        for tensor in data
    ]
    return combine(parts)
