"""The manifest of a snapshot, and the safetensors file that its bytes form. No I/O.

Tensors are laid out back to back. Those whose size is a multiple of the cache line come first, so that they keep
their cache-line alignment in the data; the others follow. Each of the two runs is sorted by name. A donor
moves numerous small tensors to the end (``segments``). ``offset`` counts from the start of the data. The *file* is a
safetensors header of ``header_bytes`` bytes followed by the data. The data is split into *pieces* of ``PIECE_BYTES``,
each with its own checksum.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from json.encoder import encode_basestring_ascii
from operator import itemgetter
from typing import Any

from lighthouse.common.messages import Head
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.gc_pause import gc_paused
from torchft_plus.core.state.model.memory import CACHE_LINE_BYTES, SAFETENSORS_DTYPES, dtype_by_name
from torchft_plus.core.state.model.values import Json, parse_json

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
MAX_DIMENSIONS = 64
MAX_NAME_CHARACTERS = 1024
MAX_DIGEST_CHARACTERS = 64
MAX_STATE_BYTES = 1 << 50
_FIELDS = ("name", "dtype", "shape", "device", "offset", "size_bytes")
_fields_of = itemgetter(*_FIELDS)


@dataclass(slots=True, unsafe_hash=True)  # Never modified. A frozen one takes four times as long to create.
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


@gc_paused()
def parse_manifest(data: bytes | bytearray, head: Head) -> Manifest:
    """Parse and fully validate an untrusted manifest.

    Args:
        data: JSON text.
        head: The snapshot that was requested.

    Raises:
        StateError: The manifest is malformed or describes another snapshot, or its tensors overlap, leave gaps or
            exceed a limit.
    """
    document: Any = parse_json(data, "the manifest")
    match document:
        case {
            "format": 5,
            "head": {"step": int(step), "quorum_id": int(quorum_id), "digest": str(digest)},
            "signature": dict(signature),
            "header_bytes": int(header_bytes),
            "piece_bytes": int(piece_bytes),
            "tensors": list(entries),
            "values": dict(values),
            "trees": dict(trees),
            "moves": dict(moves),
            "state_digest": str(state_digest),
        } if len(state_digest) <= MAX_DIGEST_CHARACTERS:
            pass
        case {"format": other} if other != FORMAT:
            raise StateError(
                f"the manifest has format {str(other)[:20]}, but this version reads format {FORMAT}"
            )
        case _:
            raise StateError("the manifest lacks a field or has one of a wrong type")
    if Head(step, quorum_id, digest) != head:
        got = head_name(Head(step, quorum_id, digest))
        raise StateError(f"the manifest is of version {got[:120]}, but {head_name(head)} was requested")
    if piece_bytes != PIECE_BYTES:
        raise StateError(
            f"the manifest has pieces of {piece_bytes} bytes, but this version uses {PIECE_BYTES}"
        )
    if not 0 < header_bytes <= 1 << 30:
        raise StateError(f"the manifest has header_bytes {header_bytes}, which is out of range")
    if not all(isinstance(item, str) for item in signature.values()):
        raise StateError("the manifest has a signature whose fields are not all strings")
    if not all(isinstance(where, str) and len(where) <= 80 for where in moves.values()):
        raise StateError("the manifest has moves that are not described by short strings")
    match document.get("checksums", []):
        case list(checksums) if len(checksums) <= len(entries) and all(
            type(checksum) is str for checksum in checksums
        ):
            pass
        case _:
            raise StateError("the manifest has checksums that are not strings, or more of them than tensors")
    return Manifest(
        head=head,
        signature=signature,
        tensors=parse_tensors(entries),
        header_bytes=header_bytes,
        values=values,
        trees=trees,
        moves=moves,
        state_digest=state_digest,
        checksums=tuple(checksums),
        _attributes=parse_attributes(document),
    )


def parse_attributes(document: Mapping[str, Any]) -> str | None:
    """Return the optional entry with the changed attributes. Checkpoints store it too."""
    attributes = document.get("attributes")
    if attributes is not None and not isinstance(attributes, str):
        raise StateError("the changed attributes of the modules are not a string")
    return attributes


def parse_tensors(entries: list[Any]) -> tuple[TensorSpec, ...]:
    """Inverse of ``TensorSpec.to_json`` for all tensors. Checkpoints store these entries too."""
    if len(entries) > MAX_TENSORS:
        raise StateError(f"the manifest has {len(entries)} tensors, above the limit of {MAX_TENSORS}")
    specs: list[TensorSpec] = []
    names: set[str] = set()
    offset = 0
    for entry in entries:
        spec = _parse_tensor(entry)
        if spec.name in names:
            raise StateError(f"the manifest names tensor {spec.name!r} twice")
        if spec.offset < offset:
            raise StateError(f"tensor {spec.name!r} of the manifest overlaps the one before it")
        if spec.offset > offset:
            raise StateError(f"tensor {spec.name!r} of the manifest leaves a gap after the one before it")
        names.add(spec.name)
        specs.append(spec)
        offset = spec.end
        if offset > MAX_STATE_BYTES:
            raise StateError(f"the manifest's tensors have more than {MAX_STATE_BYTES} bytes")
    return tuple(specs)


def _parse_tensor(entry: Any) -> TensorSpec:
    try:
        name, dtype, shape, device, offset, size_bytes = _fields_of(entry)
    except (KeyError, TypeError):
        raise _malformed(entry) from None
    if not (
        type(name) is type(dtype) is type(device) is str
        and type(offset) is type(size_bytes) is int
        and type(shape) is list
        and len(name) <= MAX_NAME_CHARACTERS
    ):
        raise _malformed(entry)
    sizes = _parse_shape(shape, name)
    expected = math.prod(sizes) * dtype_by_name(dtype).itemsize
    if size_bytes != expected:
        raise StateError(
            f"tensor {name!r} of the manifest has {size_bytes} bytes, but {dtype}{list(sizes)} takes "
            f"{expected}"
        )
    if len(entry) == len(_FIELDS):
        return TensorSpec(name, dtype, sizes, device[:16], offset, size_bytes)
    spec = TensorSpec(
        name,
        dtype,
        sizes,
        device[:16],
        offset,
        size_bytes,
        shared=entry.get("shared", True) is True,
        strides=_parse_strides(entry.get("strides"), len(sizes), name),
        view_of=_parse_view(entry.get("view_of"), name),
        requires_grad=entry.get("requires_grad") is True,
        is_parameter=entry.get("is_parameter") is True,
    )
    global_shape = entry.get("global_shape")
    placements = entry.get("placements")
    if global_shape is None or placements is None:
        return spec
    if not isinstance(placements, list) or not all(isinstance(placement, str) for placement in placements):
        raise StateError(f"tensor {name!r} of the manifest has placements that are not strings")
    return replace(spec, global_shape=_parse_shape(global_shape, name), placements=tuple(placements))


def _malformed(entry: Any) -> StateError:
    return StateError(f"the manifest has a malformed tensor entry: {str(entry)[:120]}")


def _parse_strides(strides: Any, dimensions: int, name: str) -> tuple[int, ...] | None:
    parsed = None if strides is None else _parse_shape(strides, name)
    if parsed is not None and len(parsed) != dimensions:
        raise StateError(
            f"tensor {name!r} of the manifest has {len(parsed)} strides for {dimensions} dimensions"
        )
    return parsed


def _parse_view(view: Any, name: str) -> tuple[str, int] | None:
    match view:
        case None:
            return None
        case [str(base), int(offset)] if 0 <= offset <= MAX_STATE_BYTES:
            return base, offset
        case _:
            raise StateError(
                f"tensor {name!r} of the manifest has a view_of that is not a name and an offset"
            )


def _parse_shape(shape: Any, name: str) -> tuple[int, ...]:
    if isinstance(shape, list) and len(shape) <= MAX_DIMENSIONS:
        for size in shape:
            if type(size) is not int or not 0 <= size <= MAX_STATE_BYTES:
                break
        else:
            return tuple(shape)
    raise StateError(
        f"tensor {name[:120]!r} of the manifest has a shape that is out of range: {str(shape)[:80]}"
    )
