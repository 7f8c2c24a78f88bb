"""Describes published weights, and joins the ranks' descriptions into whole tensors. No I/O.

A version has one *part* for each rank of a group. A part is a run of bytes in *pieces*, and a manifest with the
checksum of each piece. The manifest's hash is the part's digest, which readers get from the Lighthouse. Every byte
is therefore checked against what a learner published, whichever process sent it.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import torch

from lighthouse.common.messages import Head
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.memory import dtype_by_name, dtype_name

FORMAT = 1
PIECE_BYTES = 4 << 20


class WeightMismatchError(StateError):
    """A reader's model differs from the published one. The message names the first tensor that differs."""


@dataclass(frozen=True, slots=True)
class Version:
    """One publication of a set of weights."""

    head: Head
    """The committed step, with the quorum that committed it."""
    digest: str
    """A hash of the names, layout and values."""
    _first_quorum_id: int = field(default=0, compare=False, repr=False)
    """The first quorum of its publisher, by which the Lighthouse orders a version that follows a total loss."""

    @property
    def step(self) -> int:
        """The number of committed steps. It can decrease after a total loss."""
        return self.head.step


@dataclass(frozen=True, slots=True)
class Shard:
    """A rank's block of a tensor. Tied tensors have the same ``offset``."""

    name: str
    dtype: str
    shape: Sequence[int]
    """Of the whole tensor."""
    start: Sequence[int]
    sizes: Sequence[int]
    offset: int
    """In the part's bytes."""
    sample: str = field(default="", compare=False)
    """A hash of some values, if a rank outside the tensor's mesh may publish the same block."""

    def view(self, memory: torch.Tensor) -> torch.Tensor:
        """Return this block within the bytes of its part."""
        dtype = dtype_by_name(self.dtype)
        return memory[self.offset :][: math.prod(self.sizes) * dtype.itemsize].view(dtype).view(self.sizes)

    def within(self, whole: torch.Tensor) -> torch.Tensor:
        """Return this block within the whole tensor."""
        return whole[tuple(slice(at, at + size) for at, size in zip(self.start, self.sizes, strict=True))]


@dataclass(frozen=True, slots=True)
class Manifest:
    """The description of one part."""

    shards: Sequence[Shard]
    samples: Mapping[str, str]
    """In a group of several ranks, a hash of some values of each plain tensor. Only rank 0 publishes those."""
    size_bytes: int
    piece_bytes: int
    checksums: Sequence[str] = ()

    def piece(self, index: int) -> slice:
        """Return the bytes of a piece."""
        return slice(index * self.piece_bytes, min((index + 1) * self.piece_bytes, self.size_bytes))

    def to_bytes(self) -> bytes:
        """Return the manifest as JSON."""
        shards = [
            [shard.name, shard.dtype, shard.shape, shard.start, shard.sizes, shard.offset, shard.sample]
            for shard in self.shards
        ]
        fields = [FORMAT, shards, self.samples, self.size_bytes, self.piece_bytes, self.checksums]
        return json.dumps(fields, separators=(",", ":")).encode()

    @classmethod
    def parse(cls, data: bytes) -> Manifest:
        """Parse a manifest whose digest has been checked. Raises StateError if it has another format."""
        number, *fields = json.loads(data)
        if number != FORMAT:
            raise StateError(
                f"the weights are published in format {number}, but this reader knows format {FORMAT}: "
                "install the learners' version of torchft-plus"
            )
        return cls([Shard(*shard) for shard in fields[0]], *fields[1:])


def digest_of(data: bytes) -> str:
    """Return the digest of a part, given its manifest."""
    return hashlib.sha256(data).hexdigest()[:32]


def version_digest(digests: Sequence[str]) -> str:
    """Return the digest of a version, given those of its parts."""
    return digests[0] if len(digests) == 1 else digest_of("".join(digests).encode())


@dataclass(frozen=True, slots=True)
class FullTensor:
    """A published tensor, and the blocks that cover it."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    blocks: list[tuple[int, Shard]] = field(default_factory=list[tuple[int, Shard]])
    """Each with the rank of its part."""

    @property
    def places(self) -> list[tuple[int, int]]:
        """The rank and offset of each block. They are equal for tied tensors."""
        return [(rank, shard.offset) for rank, shard in self.blocks]


def join(manifests: Sequence[Manifest]) -> dict[str, FullTensor]:
    """Return the whole tensors of a version. Raises StateError if the ranks' parts do not form them."""
    found: dict[str, FullTensor] = {}
    seen: dict[object, Shard] = {}
    for rank, manifest in enumerate(manifests):
        for name, sample in manifest.samples.items():
            if manifests[0].samples.get(name) != sample:
                raise StateError(
                    f"{name!r} is a plain tensor that differs between ranks 0 and {rank} of a learner, so it has no "
                    "whole value: make it a DTensor, or leave it out of what is published"
                )
        for shard in manifest.shards:
            dtype = dtype_by_name(shard.dtype)
            shape = tuple(shard.shape)
            whole = found.setdefault(shard.name, FullTensor(dtype, shape))
            if (whole.dtype, whole.shape) != (dtype, shape):
                raise StateError(
                    f"the ranks of a learner publish {shard.name!r} with different shapes or dtypes"
                )
            # Of a block that several ranks have, such as a buffer, the lowest rank's counts.
            first = seen.setdefault((shard.name, *shard.start), shard) if math.prod(shard.sizes) else None
            if first is shard:
                whole.blocks.append((rank, shard))
            elif first is not None and first.sample != shard.sample:
                raise StateError(
                    f"ranks of a learner publish different tensors as {shard.name!r}: give each pipeline stage or "
                    "expert its own names, for example by publishing a mapping"
                )
    for name, whole in found.items():
        if not _is_grid([shard for _, shard in whole.blocks], whole.shape):
            raise StateError(
                f"the shards of {name!r} do not form the whole tensor: "
                "they must be contiguous blocks, on a mesh within one replica group"
            )
    return found


def _is_grid(shards: Sequence[Shard], shape: Sequence[int]) -> bool:
    """Return whether blocks with distinct starts cover a tensor exactly once."""
    if shards:
        for dimension, size in enumerate(shape):
            spans = sorted(
                {
                    (shard.start[dimension], shard.start[dimension] + shard.sizes[dimension])
                    for shard in shards
                }
            )
            if [0, *(end for _, end in spans)] != [*(start for start, _ in spans), size]:
                return False
    return sum(math.prod(shard.sizes) for shard in shards) == math.prod(shape)


def difference(published: Mapping[str, FullTensor], target: Mapping[str, torch.Tensor]) -> str | None:
    """Describe the first tensor that prevents loading ``published`` into ``target``, or return None."""
    first_names: dict[object, str] = {}
    for name, whole in published.items():
        own = target.get(name)
        theirs = f"{dtype_name(whole.dtype)}{list(whole.shape)}"
        if own is None:
            extra = next(
                (f", which has {unpublished!r}" for unpublished in target if unpublished not in published), ""
            )
            return f"{name!r} is published as {theirs}, but is missing in this model{extra}"
        castable = own.dtype == whole.dtype or (own.is_floating_point() and whole.dtype.is_floating_point)
        if tuple(own.shape) != whole.shape or not castable:
            return f"{name!r} is published as {theirs}, but is {dtype_name(own.dtype)}{list(own.shape)} here"
        twin = first_names.setdefault(identity(own), name)
        if published[twin].places != whole.places:
            return f"{name!r} is tied to {twin!r} here, but the two are published separately"
    return next(
        (f"{name!r} is in this model, but is not published" for name in target if name not in published), None
    )


def identity(tensor: torch.Tensor) -> object:
    """Return a key that is equal for tied tensors."""
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride(), tensor.is_conj()
