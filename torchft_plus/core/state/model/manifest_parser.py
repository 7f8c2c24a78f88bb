"""Parses and validates a manifest, which may come from an untrusted sender. No I/O."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Annotated, Any, NotRequired, TypedDict

from pydantic import Field, StrictBool, StrictInt

from lighthouse.common.messages import Head
from torchft_plus.core.process.typed_json import validated
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.gc_pause import gc_paused
from torchft_plus.core.state.model.manifest import (
    FORMAT,
    MAX_NAME_CHARACTERS,
    MAX_TENSORS,
    PIECE_BYTES,
    Manifest,
    TensorSpec,
    head_name,
)
from torchft_plus.core.state.model.memory import dtype_by_name
from torchft_plus.core.state.model.values import parse_json

MAX_DIMENSIONS = 64
MAX_DIGEST_CHARACTERS = 64
MAX_STATE_BYTES = 1 << 50

_Size = Annotated[StrictInt, Field(ge=0, le=MAX_STATE_BYTES)]
_Shape = Annotated[tuple[_Size, ...], Field(max_length=MAX_DIMENSIONS, fail_fast=True)]


class _Entry(TypedDict):
    """A result of ``TensorSpec.to_json``."""

    name: str
    dtype: str
    shape: _Shape
    device: str
    offset: StrictInt
    size_bytes: StrictInt
    global_shape: NotRequired[_Shape | None]
    placements: NotRequired[tuple[str, ...] | None]
    shared: NotRequired[StrictBool]
    strides: NotRequired[_Shape | None]
    view_of: NotRequired[tuple[str, _Size] | None]
    requires_grad: NotRequired[StrictBool]
    is_parameter: NotRequired[StrictBool]


class _Head(TypedDict):
    step: StrictInt
    quorum_id: StrictInt
    digest: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Description:
    """The fields that a manifest shares with the description in a checkpoint's file."""

    head: _Head
    signature: dict[str, str]
    tensors: Annotated[list[_Entry], Field(fail_fast=True)]
    values: dict[str, Any]
    trees: dict[str, Any]
    attributes: str | None = None

    def specs(self) -> tuple[TensorSpec, ...]:
        """Return the tensors. Raises StateError if they overlap, leave gaps or exceed a limit."""
        specs: dict[str, TensorSpec] = {}
        offset = 0
        for spec in map(_spec_of, self.tensors):
            if spec.name in specs:
                raise StateError(f"the manifest names tensor {spec.name!r} twice")
            if spec.offset < offset:
                raise StateError(f"tensor {spec.name!r} of the manifest overlaps the one before it")
            if spec.offset > offset:
                raise StateError(f"tensor {spec.name!r} of the manifest leaves a gap after the one before it")
            specs[spec.name] = spec
            offset += spec.size_bytes
            if offset > MAX_STATE_BYTES:
                raise StateError(f"the manifest's tensors have more than {MAX_STATE_BYTES} bytes")
        return tuple(specs.values())


@dataclass(frozen=True, slots=True, kw_only=True)
class _Sent(Description):
    """A result of ``Manifest.to_bytes``."""

    format: StrictInt
    header_bytes: Annotated[StrictInt, Field(gt=0, le=1 << 30)]
    piece_bytes: StrictInt
    moves: dict[str, Annotated[str, Field(max_length=80)]]
    state_digest: Annotated[str, Field(max_length=MAX_DIGEST_CHARACTERS)]
    checksums: Annotated[tuple[str, ...], Field(fail_fast=True)] = ()


def parse_description[D: Description](kind: type[D], document: Any, what: str) -> D:
    """Return the JSON value ``document``, which messages call ``what``, as a ``kind``. Raises StateError."""
    match document:
        case {"tensors": list(entries)} if (count := len(entries)) > MAX_TENSORS:
            raise StateError(f"{what} has {count} tensors, above the limit of {MAX_TENSORS}")
        case _:
            try:
                return validated(kind, document)
            except ValueError as error:
                raise StateError(f"{what} is malformed: {error}") from error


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
    document = parse_json(data, "the manifest")
    if isinstance(document, dict) and (found := document.get("format", FORMAT)) != FORMAT:
        raise StateError(f"the manifest has format {found!s:.20}, but this version reads format {FORMAT}")
    sent = parse_description(_Sent, document, "the manifest")
    if (got := Head(**sent.head)) != head:
        raise StateError(
            f"the manifest is of version {head_name(got):.120}, but {head_name(head)} was requested"
        )
    if sent.piece_bytes != PIECE_BYTES:
        raise StateError(
            f"the manifest has pieces of {sent.piece_bytes} bytes, but this version uses {PIECE_BYTES}"
        )
    if len(sent.checksums) > len(sent.tensors):
        raise StateError("the manifest has more checksums than tensors")
    return Manifest(
        head=head,
        signature=sent.signature,
        tensors=sent.specs(),
        header_bytes=sent.header_bytes,
        values=sent.values,
        trees=sent.trees,
        moves=sent.moves,
        state_digest=sent.state_digest,
        checksums=sent.checksums,
        _attributes=sent.attributes,
    )


def _spec_of(entry: _Entry) -> TensorSpec:
    spec = TensorSpec(**entry)
    name = spec.name
    if len(name) > MAX_NAME_CHARACTERS:
        raise StateError(
            f"tensor {name[:80]!r}... of the manifest has a name of more than {MAX_NAME_CHARACTERS} characters"
        )
    expected = math.prod(spec.shape) * dtype_by_name(spec.dtype).itemsize
    if spec.size_bytes != expected:
        raise StateError(
            f"tensor {name!r} of the manifest has {spec.size_bytes} bytes, but {spec.describe()} takes {expected}"
        )
    if spec.strides is not None and len(spec.strides) != len(spec.shape):
        raise StateError(
            f"tensor {name!r} of the manifest has {len(spec.strides)} strides for {len(spec.shape)} dimensions"
        )
    spec.device = spec.device[:16]
    if spec.global_shape is None or spec.placements is None:
        spec.global_shape = spec.placements = None
    return spec
