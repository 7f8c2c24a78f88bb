"""The joiner's destination memory for the bytes of a snapshot."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate

import torch
from torch.distributed.tensor import DTensor

from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.checksums import (
    PROBE_BYTES,
    checksums_of,
    passing_probe,
    shared_indices,
    state_digest,
    unshared_indices,
)
from torchft_plus.core.state.model.composite import local_of, version_of
from torchft_plus.core.state.model.copies import written
from torchft_plus.core.state.model.manifest import Manifest
from torchft_plus.core.state.model.memory import bytes_of, is_expanded, is_plain_memory, local_tensor
from torchft_plus.core.state.model.segments import gather, scatter, segments_of
from torchft_plus.core.state.model.staging import Bytes, ReceiveStaging, Span


class LoadPlan:
    """The memory into which a joiner receives each segment of a manifest.

    That is the target itself if the segment is one contiguous tensor, and otherwise a bounce buffer. The calls come
    in this order: ``reuse``, the writes, ``finish``, ``state_digest`` and ``complete_tensors``.

    The bytes are written directly, without autograd's knowledge. The tensors must not be used in any computation
    until the snapshot is applied.

    Args:
        manifest: The snapshot to receive.
        targets: The destination for each of ``manifest.tensors``, in order.
        held: This rank's present tensors by name, as plain tensors, for ``reuse``.

    Raises:
        StateError: A target cannot be written to, or the manifest has the wrong number of checksums.
    """

    def __init__(
        self, manifest: Manifest, targets: Sequence[torch.Tensor], held: Mapping[str, torch.Tensor]
    ) -> None:
        self.manifest = manifest
        # Emptied by ``reuse`` and by ``finish``, so that the plan does not keep replaced tensors alive.
        self._held = held
        self._targets = tuple(targets)
        self._segments = segments_of(manifest.tensors)
        if len(manifest.checksums) not in (0, len(self._segments)):
            raise StateError(
                f"the manifest has {len(manifest.checksums)} checksums for {len(self._segments)} segments"
            )
        self._starts = [segment.offset for segment in self._segments]
        self._lengths = [segment.size_bytes for segment in self._segments]
        for spec, target in zip(manifest.tensors, targets, strict=True):
            if is_expanded(local_of(target)):
                raise StateError(
                    f"tensor {spec.name!r} was expanded, so its elements share memory and it cannot be received: "
                    "register the tensor that it was expanded from"
                )
        # The segments whose bounce buffer ``complete_tensors`` has yet to copy into their targets.
        self._bounced: set[int] = set()
        # The receive memory of each segment. A bounce buffer is freed once it is copied.
        self._memory: list[Bytes] = []
        for index, segment in enumerate(self._segments):
            local = local_tensor(targets[segment.first], segment.name)
            if segment.is_batch or not is_plain_memory(local):
                local = torch.empty(segment.size_bytes, dtype=torch.uint8, device=local.device)
                self._bounced.add(index)
            # ``data`` has its own version counter, so our copies to a GPU are not mistaken for writes by the script.
            self._memory.append(Bytes(bytes_of(local).data))
        # Events to wait for before writing: work queued earlier may still use newly allocated accelerator memory.
        self._ready = written(memory.tensor for memory in self._memory)
        # Each target's version counter and address when the plan was made, for ``overwritten``.
        self._targets_at_start = [_version_and_address(target) for target in self._targets]
        self._complete = False

    def reuse(
        self, kept: Mapping[str, torch.Tensor], on_bytes: Callable[[int], None]
    ) -> list[tuple[int, int]]:
        """Fill the segments that this process already holds, so that they need not be received.

        A segment counts only if the bytes in its receive memory have the donors' checksum.

        Args:
            kept: Bytes by tensor name, to try instead of this rank's present tensors.
            on_bytes: Called with a byte count while large tensors are read.

        Returns:
            The byte ranges of the data that were filled, in order.
        """
        segments = self._segments
        theirs = self.manifest.checksums
        held = {**self._held, **kept}
        self._held = {}
        sources = self._held_segments(held) if theirs else {}

        def fill(index: int) -> torch.Tensor:
            data = gather(sources[index])
            memory = self._memory[index].tensor
            return memory if data.data_ptr() == memory.data_ptr() else memory.copy_(data)

        for event in self._ready:
            event.wait()
        # Comparing the first bytes spares the full checksum of most segments that differ.
        likely = passing_probe(segments, sources, lambda index: _probed(sources[index]), theirs)
        ours = checksums_of(segments, likely, fill, on_bytes)
        return [
            (self._starts[index], segments[index].end) for index in likely if ours[index] == theirs[index]
        ]

    def _held_segments(self, held: Mapping[str, torch.Tensor]) -> dict[int, list[torch.Tensor]]:
        """Return the tensors of each shared segment for which ``held`` has all of them in the right size, by its index."""
        found: dict[int, list[torch.Tensor]] = {}
        for index in shared_indices(self._segments):
            segment = self._segments[index]
            specs = self.manifest.tensors[segment.first : segment.last]
            if all(spec.name in held and held[spec.name].nbytes == spec.size_bytes > 0 for spec in specs):
                found[index] = [held[spec.name] for spec in specs]
        return found

    def receive_staging(self) -> ReceiveStaging:
        """Return the receive buffers for one connection."""
        return ReceiveStaging(self._spans, self._ready)

    def _spans(self, start: int, end: int) -> list[Span]:
        parts = parts_between(self._lengths, self._starts, start, end)
        return [(self._memory[index], first, last) for index, first, last in parts]

    def copy_from(self, between: Callable[[int, int], torch.Tensor]) -> None:
        """Fill all tensors instead of receiving them. ``between`` returns a range of the snapshot's data as a uint8 tensor."""
        for memory, segment in zip(self._memory, self._segments, strict=True):
            memory.tensor.copy_(between(segment.offset, segment.end))

    def overwritten(self) -> list[str]:
        """Return the names of targets that were modified or given other memory since the plan was made.

        The bytes received for these tensors are lost. Raw writes (including ours) and writes to ``tensor.data`` are
        not detected.
        """
        pairs = zip(self.manifest.tensors, self._targets, self._targets_at_start, strict=True)
        return [spec.name for spec, target, before in pairs if _version_and_address(target) != before]

    def finish(self) -> None:
        """Record that all bytes have been received, verified and copied to their destination."""
        self._complete = True
        self._held = {}

    def state_digest(self, on_bytes: Callable[[int], None] = lambda count: None) -> str:
        """Return the digest of the received state, to compare with the manifest's. Call after ``finish``."""
        shared = shared_indices(self._segments)
        return state_digest(checksums_of(self._segments, shared, self._arrived, on_bytes))

    def _arrived(self, index: int) -> torch.Tensor:
        """Return a segment's bytes, from the target itself if possible, because a script may have replaced its memory."""
        segment = self._segments[index]
        if index in self._bounced:
            return self._memory[index].tensor
        return gather([local_tensor(self._targets[segment.first], segment.name)])

    def complete_tensors(self) -> dict[str, torch.Tensor]:
        """Copy the bounce buffers into their targets, and return the targets by name. Training thread only.

        Raises:
            StateError: ``finish`` has not been called.
        """
        if not self._complete:
            raise StateError("the state was not received completely and cannot be applied")
        specs = self.manifest.tensors
        while self._bounced:
            index = self._bounced.pop()
            segment = self._segments[index]
            memory = self._memory[index]
            pairs = zip(
                self._targets[segment.first : segment.last], specs[segment.first : segment.last], strict=True
            )
            scatter(memory.tensor, [local_tensor(target, spec.name) for target, spec in pairs])
            self._memory[index] = Bytes(memory.tensor.new_empty(0))
        return {spec.name: target for spec, target in zip(specs, self._targets, strict=True)}


def bytes_between(plan: LoadPlan, start: int, end: int) -> torch.Tensor:
    """Return the memory for bytes of one segment. After ``reuse``, it may be written on this thread's stream."""
    ((memory, first, last),) = plan._spans(start, end)  # pyright: ignore[reportPrivateUsage]
    return memory.tensor[first:last]


def unshared_digest(plan: LoadPlan) -> bytes:
    """Return the digest of the segments that ``LoadPlan.state_digest`` leaves out. Call after ``finish``."""
    segments = plan._segments  # pyright: ignore[reportPrivateUsage]
    arrived = plan._arrived  # pyright: ignore[reportPrivateUsage]
    return bytes.fromhex(state_digest(checksums_of(segments, unshared_indices(segments), arrived)))


def _probed(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the first bytes of a segment, gathering only the tensors that its probe covers."""
    ends = list(accumulate(tensor.nbytes for tensor in tensors))
    data = gather(tensors[: bisect_left(ends, PROBE_BYTES) + 1])
    is_copy = data.data_ptr() != tensors[0].data_ptr()
    # Many probes are read together, and a view would keep all of a copy alive until then.
    return data[:PROBE_BYTES].clone() if is_copy else data


def _version_and_address(target: torch.Tensor) -> tuple[int, int]:
    local = local_of(target.detach()) if isinstance(target, DTensor) else target
    return version_of(local), local.data_ptr()


def parts_between(
    lengths: Sequence[int], starts: Sequence[int], start: int, end: int
) -> Iterator[tuple[int, int, int]]:
    """Find the parts that overlap ``[start, end)``, where part i has ``lengths[i]`` bytes and begins at ``starts[i]``.

    Yields:
        The index of a part and the byte range ``[first, last)`` within it. Empty parts are skipped.
    """
    index = max(0, bisect_right(starts, start) - 1)
    while index < len(starts) and starts[index] < end:
        first = max(0, start - starts[index])
        last = min(lengths[index], end - starts[index])
        if first < last:
            yield index, first, last
        index += 1
