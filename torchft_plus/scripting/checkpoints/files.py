"""The format of one rank's file in a checkpoint of ``Manager.save_checkpoint``.

It is a safetensors file of the rank's registered tensors. Its metadata has the format's version, a description of the
state, which includes all plain values, and a checksum of the description and the data.

In version 2, the description also lists tensors that the file omits, after the others. In version 3, the tree of a script's
state callables may be wrapped, to list the parameters that have no optimizer state. A file has the lowest version that
describes it. In all of them, the description may have the changed attributes of the modules.

The version is independent of the manifest that donors send. The two share the encoding of tensor entries and of plain
values, so a change to either must keep the files in tests/compat loading.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, BinaryIO

import torch
import xxhash

from lighthouse.common.formats import check_format
from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.saves.omissions import Omissions
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.manifest import (
    Manifest,
    attributes_in,
    safetensors_header,
)
from torchft_plus.core.state.model.manifest_parser import Description, parse_description
from torchft_plus.core.state.model.memory import memory_of
from torchft_plus.core.state.model.values import parse_json

FORMAT = 3
MISSING_STATE = "torchft_plus.missing_state"
"""The key of that list in a wrapped tree."""
_KEY = "torchft_plus"
_NO_CHECKSUM = "0" * 32


@dataclass(frozen=True, slots=True, kw_only=True)
class _Stored(Description):
    """A result of ``_describe``."""

    frozen: dict[str, str] = field(default_factory=dict[str, str])
    replicated: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Contents:
    """What a file holds. ``data`` yields the bytes of the stored tensors, each part valid until the next."""

    manifest: Manifest
    data: Callable[[], Iterator[memoryview]]
    omissions: Omissions = field(default_factory=Omissions)


def write_file(contents: Contents, file: BinaryIO) -> None:
    """Write ``contents``. If the file cannot seek, the data is read twice, because the checksum precedes it."""
    manifest = contents.manifest
    omissions = contents.omissions
    text = _describe(manifest, omissions)
    checksum = xxhash.xxh3_128(text)
    stored = [spec for spec in manifest.tensors if spec.name not in omissions]
    document = json.loads(safetensors_header(manifest.head, stored)[8:])
    version = _version_of(contents)

    def header(digest: str) -> bytes:
        document["__metadata__"] |= {_KEY: str(version), "manifest": text.decode(), "checksum": digest}
        encoded = json.dumps(document, separators=(",", ":")).encode()
        encoded += b" " * (-len(encoded) % 8)
        return len(encoded).to_bytes(8, "little") + encoded

    if file.seekable():
        file.write(header(_NO_CHECKSUM))
        for part in contents.data():
            checksum.update(part)
            file.write(part)
        file.seek(0)
        file.write(header(checksum.hexdigest()))
        return
    for part in contents.data():
        checksum.update(part)
    file.write(header(checksum.hexdigest()))
    for part in contents.data():
        file.write(part)


def read_file(content: torch.Tensor, name: str) -> tuple[Manifest, Omissions, torch.Tensor]:
    """Verify the bytes of the file called ``name``, a uint8 tensor. Return its manifest, omissions and data.

    Raises:
        StateError: the file is damaged.
        FormatError: a later release wrote the file.
    """
    data_start = 8 + int.from_bytes(content[:8].numpy().tobytes(), "little")
    try:
        header = content[8:data_start] if data_start <= len(content) else content[:0]
        metadata = json.loads(header.numpy().tobytes())["__metadata__"]
        version = int(metadata[_KEY])
    except (ValueError, LookupError, TypeError) as error:
        raise StateError("its header cannot be read") from error
    check_format(f"the checkpoint {name}", max(version, 1), FORMAT)
    text = str(metadata.get("manifest")).encode()
    data = content[data_start:]
    checksum = xxhash.xxh3_128(text)
    checksum.update(memory_of(data))
    if checksum.hexdigest() != metadata.get("checksum"):
        raise StateError("its checksum does not match")
    return *_parse(text, data_start), data


def _version_of(contents: Contents) -> int:
    if any(isinstance(tree, dict) and MISSING_STATE in tree for tree in contents.manifest.trees.values()):
        return 3
    return 2 if contents.omissions else 1


def _describe(manifest: Manifest, omissions: Omissions) -> bytes:
    document: dict[str, Any] = {
        "head": {"step": manifest.head.step, "quorum_id": manifest.head.quorum_id, "digest": ""},
        "signature": manifest.signature,
        "tensors": [spec.to_json() for spec in manifest.tensors],
        "values": manifest.values,
        "trees": manifest.trees,
    }
    if attributes := attributes_in(manifest):
        document["attributes"] = attributes
    if omissions:
        document |= {"frozen": dict(omissions.frozen), "replicated": sorted(omissions.replicated)}
    return json.dumps(document, separators=(",", ":"), allow_nan=False).encode()


def _parse(text: bytes, header_bytes: int) -> tuple[Manifest, Omissions]:
    what = "its description of the state"
    stored = parse_description(_Stored, parse_json(text, what), what)
    manifest = Manifest(
        Head(stored.head["step"], stored.head["quorum_id"]),
        stored.signature,
        stored.specs(),
        header_bytes,
        stored.values,
        stored.trees,
        _attributes=stored.attributes,
    )
    return manifest, Omissions(stored.frozen, stored.replicated)
