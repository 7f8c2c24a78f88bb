"""A digest in progress, of one slice of the state at one head."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import torch
import xxhash

from torchft_plus.core.sentinel.hasher import Hasher
from torchft_plus.core.sentinel.queued import QueuedDigests, QueuedSums
from torchft_plus.core.sentinel.section import Section
from torchft_plus.core.state.model.digest import combine, device_digest, host_digest, unsigned
from torchft_plus.pb import peer_pb2 as pb

INLINE_BYTES = 1 << 20
"""Up to this size, digesting inline is faster than handing the work to another thread."""


class _SectionDigest(Protocol):
    @property
    def ready(self) -> bool: ...

    def result(self) -> int | None: ...


class _OfHost:
    """Of parts on the host that only an update changes. Large ones are digested in the background."""

    def __init__(self, section: Section, hasher: Hasher) -> None:
        self._results: list[int | None] = []
        if section.size_bytes <= INLINE_BYTES:
            self._results.append(xxhash.xxh3_64_intdigest(section.host_bytes()))
        else:
            hasher.submit(section.pieces(), self._results.append)

    @property
    def ready(self) -> bool:
        return bool(self._results)

    def result(self) -> int | None:
        return self._results[0]


class _OfDevice:
    """Of such parts on accelerators."""

    def __init__(self, section: Section) -> None:
        self._queued = [QueuedSums(sums) for sums in section.device_sums()]

    @property
    def ready(self) -> bool:
        return all(sums.ready for sums in self._queued)

    def result(self) -> int:
        return xxhash.xxh3_64_intdigest(b"".join(sums.read() for sums in self._queued))


class _OfEachPart:
    """Of parts that a forward pass may change. They cannot be read again later, so each has its own digest."""

    def __init__(self, section: Section) -> None:
        self._parts = section.parts
        self._digests = QueuedDigests([piece.data for piece in section.pieces()])

    @property
    def ready(self) -> bool:
        return self._digests.ready

    def result(self) -> int:
        return combine(self._digests.read())

    def by_place(self) -> dict[str, int]:
        return {part.place: digest for part, digest in zip(self._parts, self._digests.read(), strict=True)}


class PendingDigest:
    """The digest of some sections. Create and query it on the training thread.

    Parts on an accelerator are digested by kernels on the current stream. Those on the host that a forward pass may
    change are digested before the constructor returns.

    Args:
        label: Identifies the slice and the head.
        sections: The slice.
        hasher: Digests large host tensors in the background.

    Raises:
        OutdatedLayout: The state no longer has these sections.
    """

    def __init__(self, label: pb.SliceDigest, sections: Sequence[Section], hasher: Hasher) -> None:
        self.label = label
        self._digests = [_begin(section, hasher) for section in sections]

    @property
    def ready(self) -> bool:
        """Whether the digest is complete."""
        return all(digest.ready for digest in self._digests)

    def result(self, only_steady: bool = False) -> int | None:
        """Return the digest, or None if the memory was modified meanwhile.

        Unless it is ``ready``, call ``Hasher.drain`` first. This method waits only for accelerators.
        """
        results = [
            digest.result()
            for digest in self._digests
            if not (only_steady and isinstance(digest, _OfEachPart))
        ]
        if None in results:
            return None
        return combine([self.label.layout, *(result for result in results if result is not None)])

    def changing_parts(self) -> dict[str, int]:
        """Return the digests of the parts that a forward pass may have changed since, by their ``place``."""
        found: dict[str, int] = {}
        for digest in self._digests:
            if isinstance(digest, _OfEachPart):
                found |= digest.by_place()
        return found


def _begin(section: Section, hasher: Hasher) -> _SectionDigest:
    if not section.steady:
        return _OfEachPart(section)
    return _OfHost(section, hasher) if section.on_host else _OfDevice(section)


def part_digest(data: Sequence[torch.Tensor]) -> int:
    """Digest the byte ranges of one part synchronously."""
    parts = [
        host_digest([tensor]) if tensor.device.type == "cpu" else unsigned(int(device_digest(tensor).item()))
        for tensor in data
    ]
    return combine(parts)
