"""The files behind ``Manager.save_checkpoint`` and ``Manager.load_checkpoint``.

A checkpoint is ``FOLDER/step-STEP-QUORUM/rank-RANK.safetensors`` for each rank of one group. A file holds that rank's
registered tensors. Its metadata has the manifest that a donor would send, which includes all plain values, and a
checksum. A checkpoint is complete when every rank has its file.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import uuid
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import xxhash

from lighthouse.common.formats import check_format
from lighthouse.common.messages import Head
from torchft_plus.state.errors import StateError
from torchft_plus.state.model.manifest import Manifest, parse_tensors, safetensors_header
from torchft_plus.state.model.memory import contiguous_local, memory_of
from torchft_plus.state.model.registry import StateRegistry
from torchft_plus.state.model.values import parse_json

FORMAT = 1
_KEY = "torchft_plus"
_NO_CHECKSUM = "0" * 32
_CONSTANT_FIELDS = {"format": 5, "header_bytes": 1, "piece_bytes": 4 << 20, "moves": {}, "state_digest": ""}
"""Part of format 1. They mean nothing, but release 0.2.0 reads only files that have them."""


class RankFiles:
    """One rank's files in a folder of checkpoints."""

    def __init__(self, folder: str | os.PathLike[str], rank: int) -> None:
        self._folder = Path(folder)
        self._name = f"rank-{rank}.safetensors"

    def path(self, head: Head) -> Path:
        """Return this rank's file for ``head``."""
        return self._folder / f"step-{head.step}-{head.quorum_id}" / self._name

    def heads(self) -> list[Head]:
        """Return the heads for which this rank has a file, oldest first."""
        return [head for head in self._all_heads() if self.path(head).exists()]

    def write(self, state: StateRegistry, head: Head) -> None:
        """Write ``state``, which must be that of ``head``. The file appears only when it is complete.

        It replaces an earlier file of the same head, because a per-epoch scheduler may have stepped since.
        """
        path = self.path(head)
        snapshot = state.snapshot()
        specs = snapshot.specs()
        plain_header = safetensors_header(head, specs)
        manifest = Manifest(
            head, state.signature(), specs, len(plain_header), snapshot.values, snapshot.trees
        )
        document, text = json.loads(plain_header[8:]), _describe(manifest)
        checksum = xxhash.xxh3_128(text)
        document["__metadata__"] |= {_KEY: str(FORMAT), "manifest": text.decode(), "checksum": _NO_CHECKSUM}
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_name(f"{path.name}.{uuid.uuid4().hex}.tmp")
        try:
            with temporary.open("wb") as file:
                file.write(_header(document))
                for name, entry in snapshot.entries:
                    data = memory_of(contiguous_local(entry.local, name).cpu())
                    checksum.update(data)
                    file.write(data)
                document["__metadata__"]["checksum"] = checksum.hexdigest()
                file.seek(0)
                file.write(_header(document))
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)
        for folder in (path.parent, self._folder):
            _sync_folder(folder)

    def load(self, state: StateRegistry, head: Head) -> None:
        """Load the file of ``head`` into ``state``.

        Raises:
            StateError: the file is damaged, or does not match the registered state.
            FormatError: a later release wrote the file.
        """
        path = self.path(head)
        try:
            manifest, data = _read(path, head)
            # Groups must agree on the version of torch, but a job may resume with a newer one.
            signature = manifest.signature | {"torch": state.signature()["torch"]}
            plan = state.plan_load(replace(manifest, signature=signature))
            state.begin_load(plan.manifest)
            plan.copy_from(data)
            plan.finish()
            state.apply_values(manifest.values)
            state.apply_tensors(plan)
        except StateError as error:
            raise StateError(
                f"cannot load {path}: {str(error).replace('the donor', 'the checkpoint')}. Create the model, optimizers, "
                "schedulers and loaders before load_checkpoint, as in the run that saved it, or remove that checkpoint"
            ) from error

    def check_layout(self, state: StateRegistry, head: Head) -> None:
        """Raise StateError if the file of ``head`` was saved with another number of ranks per group."""
        saved, own = _read(self.path(head), head)[0].signature.get("shard"), state.signature()["shard"]
        if saved != own:
            raise StateError(
                f"{self.path(head)} was saved by {saved}, but this is {own}: resume with the same number of ranks per "
                "group, or remove the checkpoints to start over"
            )

    def prune(self, newest: Head, keep: int) -> None:
        """Keep ``keep`` checkpoints up to ``newest``, which is complete, and remove this rank's older files."""
        kept = [head for head in self.heads() if head.order <= newest.order][-keep:]
        for head in self._all_heads():
            if kept and head.order < kept[0].order:
                folder = self.path(head).parent
                with contextlib.suppress(OSError):  # Other ranks still have files there, or prune too.
                    for file in folder.glob(f"{self._name}*"):
                        file.unlink()
                    folder.rmdir()

    def _all_heads(self) -> list[Head]:
        names = (re.fullmatch(r"step-(\d+)-(\d+)", path.name) for path in self._folder.glob("step-*"))
        return sorted((Head(int(name[1]), int(name[2])) for name in names if name), key=lambda one: one.order)


def _header(document: dict[str, Any]) -> bytes:
    text = json.dumps(document, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


def _read(path: Path, head: Head) -> tuple[Manifest, torch.Tensor]:
    """Return the manifest, and the verified data as a memory-mapped uint8 tensor."""
    content = torch.from_file(str(path), size=path.stat().st_size, dtype=torch.uint8, device="cpu")
    data_start = 8 + int.from_bytes(content[:8].numpy().tobytes(), "little")
    try:
        metadata = json.loads(content[8 : min(data_start, len(content))].numpy().tobytes())["__metadata__"]
        version, text, expected = int(metadata[_KEY]), metadata["manifest"].encode(), metadata["checksum"]
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise StateError("the file's header is damaged") from error
    check_format(f"the checkpoint {path}", version, FORMAT)
    data, checksum = content[data_start:], xxhash.xxh3_128(text)
    checksum.update(memory_of(data))
    if checksum.hexdigest() != expected:
        raise StateError("the file is damaged: its checksum does not match")
    manifest = _parse(text, data_start)
    if manifest.head != head:
        raise StateError(f"the file is damaged: it holds step {manifest.head.step}")
    return manifest, data


def _describe(manifest: Manifest) -> bytes:
    document = {
        **_CONSTANT_FIELDS,
        "head": {"step": manifest.head.step, "quorum_id": manifest.head.quorum_id, "digest": ""},
        "signature": manifest.signature,
        "tensors": [spec.to_json() for spec in manifest.tensors],
        "values": manifest.values,
        "trees": manifest.trees,
    }
    return json.dumps(document, separators=(",", ":"), allow_nan=False).encode()


def _parse(text: bytes, header_bytes: int) -> Manifest:
    document: Any = parse_json(text, "the description of the state")
    match document:
        case {
            "head": {"step": int(step), "quorum_id": int(quorum_id)},
            "signature": dict(signature),
            "tensors": list(entries),
            "values": dict(values),
            "trees": dict(trees),
        }:
            return Manifest(
                Head(step, quorum_id), signature, parse_tensors(entries), header_bytes, values, trees
            )
        case _:
            raise StateError("its description of the state lacks a field")


def _sync_folder(folder: Path) -> None:
    with contextlib.suppress(OSError):  # Some network file systems cannot sync a folder.
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
