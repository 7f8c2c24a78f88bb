"""The manifest of a snapshot, and the safetensors file that its bytes form. No I/O.

Tensors are laid out back to back. Those whose size is a multiple of the cache line come first, so that they keep
their cache-line alignment in the data; the others follow. Each of the two runs is sorted by name. A donor
moves numerous small tensors to the end (``segments``). ``offset`` counts from the start of the data. The *file* is a
safetensors header of ``header_bytes`` bytes followed by the data. The data is split into *pieces* of ``PIECE_BYTES``,
each with its own checksum.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from json.encoder import encode_basestring_ascii

from lighthouse.common.messages import Head
from torchft_plus.core.state.model.memory import CACHE_LINE_BYTES, SAFETENSORS_DTYPES, dtype_by_name
from torchft_plus.core.state.model.values import Json

FORMAT = 5
PIECE_BYTES = 4 << 20
CHECKSUM_BYTES = 16
"""Size of a piece's xxh3_128 checksum."""
TRAILER_BYTES = CACHE_LINE_BYTES
"""Size of the trailer that follows a piece on the wire: its checksum, padded with zeros."""
TORN = bytes(CHECKSUM_BYTES)
"""Sent instead of a checksum if the piece changed while it was being sent."""
UNCHECKED = b"\x55" * CHECKSUM_BYTES
"""Sent instead of a checksum if the reader relies on the checksums in the manifest."""
MAX_TENSORS = 250_000
"""More tensors would exceed the size limit of the manifest's JSON."""
MAX_NAME_CHARACTERS = 1024


@dataclass(
    slots=True, unsafe_hash=True
)  # Never modified once in use. A frozen one takes four times as long to create.
class TensorSpec:
    """A named tensor of a snapshot; for a DTensor the local shard."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    device: str
    """Device type ("cpu", "cuda"). Decides where to allocate optimizer state that is not shaped like its parameter."""
    offset: int
    size_bytes: int
    global_shape: tuple[int, ...] | None = None
    """Global shape of a DTensor; None for other tensors."""
    placements: tuple[str, ...] | None = None
    """For a DTensor: "R" or "S(dim)" per mesh dimension, else None."""
    shared: bool = True
    """All replicas must hold the same bytes."""
    strides: tuple[int, ...] | None = None
    """Strides, or None if they are the default row-major ones. The bytes are always sent in row-major order."""
    view_of: tuple[str, int] | None = None
    """For a view of another tensor, the name of that tensor and the byte offset into it."""
    requires_grad: bool = False
    is_parameter: bool = False

    @property
    def end(self) -> int:
        """Offset after its last byte."""
        return self.offset + self.size_bytes

    def describe(self) -> str:
        """Return the dtype and shape, for error messages."""
        return f"{self.dtype}{list(self.shape)}"

    def to_json(self) -> dict[str, Json]:
        """Return this tensor's entry in the manifest."""
        entry: dict[str, Json] = {
            "name": self.name,
            "dtype": self.dtype,
            "shape": list(self.shape),
            "device": self.device,
            "offset": self.offset,
            "size_bytes": self.size_bytes,
        }
        if self.global_shape is not None:
            assert self.placements is not None
            entry["global_shape"] = list(self.global_shape)
            entry["placements"] = list(self.placements)
        if not self.shared:
            entry["shared"] = False
        if self.strides is not None:
            entry["strides"] = list(self.strides)
        if self.view_of is not None:
            entry["view_of"] = list(self.view_of)
        if self.requires_grad:
            entry["requires_grad"] = True
        if self.is_parameter:
            entry["is_parameter"] = True
        return entry


@dataclass(frozen=True, slots=True)
class Manifest:
    """The description of a snapshot: everything except the bytes of its tensors."""

    head: Head
    signature: dict[str, str]
    tensors: tuple[TensorSpec, ...]
    header_bytes: int
    values: dict[str, Json]
    """Encoded plain values that advance with the step (schedules, positions, optimizer options), by registered name."""
    trees: dict[str, Json]
    """Encoded plain values that are applied with the tensors (optimizer state, nested dicts), by registered name."""
    state_digest: str = ""
    """Digest of all shared tensors. All donors of a snapshot must agree on it (P11)."""
    moves: dict[str, str] = field(default_factory=dict[str, str], compare=False)
    """Tensors that this donor has seen change outside optimizer steps, and where in the step. Replaying recorded
    steps does not update them. A donor that joined later may not have detected them yet."""
    checksums: tuple[str, ...] = ()
    """The checksum of each segment of ``tensors``, or "" for one that is not shared. Empty in a checkpoint."""
    _attributes: str | None = field(default=None, compare=False)
    """The changed attributes of the modules, in which donors may differ. None if the sender has not listed them."""

    @property
    def size_bytes(self) -> int:
        """Size of the data, without the header."""
        return self.tensors[-1].end if self.tensors else 0

    def to_bytes(self) -> bytes:
        """Return the manifest as JSON."""
        document = {
            "format": FORMAT,
            "head": {"step": self.head.step, "quorum_id": self.head.quorum_id, "digest": self.head.digest},
            "signature": self.signature,
            "header_bytes": self.header_bytes,
            "piece_bytes": PIECE_BYTES,
            "tensors": [spec.to_json() for spec in self.tensors],
            "values": self.values,
            "trees": self.trees,
            "moves": self.moves,
            "state_digest": self.state_digest,
            "checksums": self.checksums,
        }
        if self._attributes is not None:
            document["attributes"] = self._attributes
        return json.dumps(document, separators=(",", ":"), allow_nan=False).encode()


def attributes_in(manifest: Manifest) -> str | None:
    """Return the argument for ``ChangedAttributes.receive``."""
    return manifest._attributes  # pyright: ignore[reportPrivateUsage]


def trailer(checksum: bytes) -> bytes:
    """Return the trailer that follows a piece with ``checksum`` on the wire."""
    return checksum.ljust(TRAILER_BYTES, b"\0")


def head_name(head: Head) -> str:
    """Return a snapshot's name in URLs: ``{step}-{quorum_id}``, followed at step 0 by ``-{digest}``."""
    return f"{head.step}-{head.quorum_id}" + (f"-{head.digest}" if head.digest else "")


def parse_head(text: str) -> Head | None:
    """Inverse of ``head_name``. Returns None if ``text`` is not a snapshot name."""
    match = re.fullmatch(r"([0-9]{1,20})-([0-9]{1,20})(?:-([0-9A-Za-z]{1,64}))?", text)
    return Head(int(match[1]), int(match[2]), match[3] or "") if match else None


def safetensors_header(head: Head, tensors: Sequence[TensorSpec]) -> bytes:
    """Return the length prefix and JSON header of the safetensors file, padded to 8 bytes.

    A dtype that safetensors lacks is declared as bytes (U8); the manifest has the real dtype.
    """
    # Formatting the entries directly takes a third of the time of ``json.dumps``.
    entries = [f'"__metadata__":{{"format":"pt","head":{encode_basestring_ascii(head_name(head))}}}']
    for spec in tensors:
        name = encode_basestring_ascii(spec.name)
        declared = _declared(spec.dtype, spec.shape, spec.size_bytes)
        entries.append(f'{name}:{{{declared},"data_offsets":[{spec.offset},{spec.end}]}}')
    text = ("{" + ",".join(entries) + "}").encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


@lru_cache(maxsize=1024)
def _declared(dtype: str, shape: tuple[int, ...], size_bytes: int) -> str:
    """Return the dtype and shape fields of an entry in the safetensors header."""
    name = SAFETENSORS_DTYPES.get(dtype_by_name(dtype))
    sizes = ",".join(map(str, shape if name else [size_bytes]))
    return f'"dtype":"{name or "U8"}","shape":[{sizes}]'
