"""The joiner's destination memory for the bytes of a version."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence

import torch
from torch.distributed.tensor import DTensor

from torchft_plus.state.errors import StateError
from torchft_plus.state.model.copies import written
from torchft_plus.state.model.digest import plain, range_digest, state_digest
from torchft_plus.state.model.manifest import PIECE_BYTES, Manifest, TensorSpec
from torchft_plus.state.model.memory import bytes_of, is_expanded, is_plain_memory, local_tensor
from torchft_plus.state.model.staging import Bytes, ReceiveStaging, Span


class LoadPlan:
    """Receive memory for each tensor of a manifest: the target itself if it is contiguous, otherwise a bounce buffer.

    The bytes are written directly, without autograd's knowledge. The tensors must not be used in any computation
    until the version is applied.

    Args:
        manifest: The version to receive.
        targets: The destination for each of ``manifest.tensors``, in order.

    Raises:
        StateError: A target cannot be written to.
    """

    def __init__(self, manifest: Manifest, targets: Sequence[torch.Tensor]) -> None:
        self.manifest = manifest
        self._targets = tuple(targets)
        self._starts = [spec.offset for spec in manifest.tensors]
        self._lengths = [spec.size_bytes for spec in manifest.tensors]
        self._bounces: dict[int, torch.Tensor] = {}
        self._memory: list[Bytes] = []
        for index, (spec, target) in enumerate(zip(manifest.tensors, targets, strict=True)):
            local = local_tensor(target, spec.name)
            if is_expanded(local):
                raise StateError(
                    f"tensor {spec.name!r} was expanded, so its elements share memory and it cannot be received: "
                    "register the tensor that it was expanded from"
                )
            if not is_plain_memory(local):
                local = torch.empty(spec.shape, dtype=local.dtype, device=local.device)
                self._bounces[index] = local
            # ``data`` has its own version counter, so our copies to a GPU are not mistaken for writes by the script.
            self._memory.append(Bytes(bytes_of(local).data))
        self._ready = written(memory.tensor for memory in self._memory)
        """Events to wait for before writing: work queued earlier may still use newly allocated accelerator memory."""
        self._written_to = [_touched(target) for target in self._targets]
        self._complete = False

    def overwritten(self) -> list[str]:
        """Return the names of targets that were modified or given other memory since the plan was made.

        The bytes received for these tensors are lost. Raw writes (including ours) and writes to ``tensor.data`` are
        not detected.
        """
        pairs = zip(self.manifest.tensors, self._targets, self._written_to, strict=True)
        return [spec.name for spec, target, before in pairs if _touched(target) != before]

    def receive_staging(self) -> ReceiveStaging:
        """Return the receive buffers for one connection."""
        return ReceiveStaging(self._spans, self._ready)

    def _spans(self, start: int, end: int) -> list[Span]:
        parts = parts_between(self._lengths, self._starts, start, end)
        return [(self._memory[index], first, last) for index, first, last in parts]

    def copy_from(self, tensors: Sequence[torch.Tensor]) -> None:
        """Fill each of the manifest's tensors from a 1-D uint8 tensor instead of receiving it."""
        for memory, data in zip(self._memory, tensors, strict=True):
            memory.tensor.copy_(data)

    def finish(self) -> None:
        """Record that all bytes have been received, verified and copied to their destination."""
        self._complete = True

    def state_digest(self) -> str:
        """Return the digest of the received state, to compare with the manifest's. Call after ``finish``."""
        return state_digest(self.manifest.tensors, self._digest_range)

    def present_pieces(self) -> set[int]:
        """Return the pieces that lie wholly in shared tensors whose memory already has the donors' digest."""
        specs = self.manifest.tensors
        if not self.manifest.tensor_digests:
            return set()
        present = set(range(-(-self.manifest.size_bytes // PIECE_BYTES)))
        for number, (spec, theirs) in enumerate(zip(specs, self.manifest.tensor_digests, strict=True)):
            pieces = range(spec.offset // PIECE_BYTES, -(-spec.end // PIECE_BYTES))
            if present.isdisjoint(pieces):
                continue
            if not spec.shared or tensor_digest(specs, self._digest_range, number) != theirs:
                present.difference_update(pieces)
        return present

    def _digest_range(self, number: int, first: int, last: int) -> int:
        spec = self.manifest.tensors[number]
        arrived = self._bounces.get(number, self._targets[number])
        return range_digest([plain(local_tensor(arrived, spec.name))[first:last]], spec.device)

    def complete_tensors(self) -> dict[str, torch.Tensor]:
        """Copy the bounce buffers into their targets, and return the targets by name. Training thread only.

        Raises:
            StateError: ``finish`` has not been called.
        """
        if not self._complete:
            raise StateError("the state was not received completely and cannot be applied")
        with torch.no_grad():
            for index, bounce in self._bounces.items():
                local_tensor(self._targets[index], self.manifest.tensors[index].name).copy_(bounce)
        self._bounces.clear()
        return {spec.name: target for spec, target in zip(self.manifest.tensors, self._targets, strict=True)}


def tensor_digest(
    specs: Sequence[TensorSpec], digest_range: Callable[[int, int, int], int], number: int
) -> str:
    """``state_digest`` of the tensor ``number`` alone."""
    return state_digest([specs[number]], lambda _, first, last: digest_range(number, first, last))


def _touched(target: torch.Tensor) -> tuple[int, int]:
    local = target.detach()
    if isinstance(local, DTensor):
        local = local.to_local()
    return (0 if local.is_inference() else local._version), local.data_ptr()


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
