"""Recognizes the torchtitan version that wrote a checkpoint, to explain why another version cannot resume from it."""

from __future__ import annotations

import re
from collections.abc import Collection

from torch.distributed.checkpoint import FileSystemReader

from torchft_plus.titan import versions

_EXTRAS = {"0.2": ".[titan02]", "0.3": ".[titan03]", "0.4": ".[titan04]"}
_FUSED = re.compile(r"layers\.\d+\.(feed_forward|moe)\b.*\.w13")
_SEPARATE = re.compile(r"layers\.\d+\.(feed_forward|moe)\b.*\.w3")


def written_by(keys: Collection[str]) -> str | None:
    """Return the version whose stock models have these keys. 0.3 renamed the output layer, and 0.4 fused w1 and w3."""
    if any(map(_FUSED.match, keys)):
        return "0.4"
    if any(map(_SEPARATE.match, keys)):
        return "0.2" if "output.weight" in keys else "0.3"
    return None


def other_version_advice(path: str) -> str | None:
    """Return how to resume from the checkpoint at ``path`` if another torchtitan wrote it, and otherwise None."""
    try:
        writer = written_by(_reader(path).read_metadata().state_dict_metadata)
    except Exception:  # noqa: BLE001 - The caller is reporting an error already, and unpickling may raise anything.
        return None
    installed = "{}.{}".format(*versions.check_installed())
    if writer is None or writer == installed:
        return None
    return (
        f"torchtitan {writer} wrote it, and {installed} stores the weights differently. To continue this run, install"
        f' {writer} again: pip install "{_EXTRAS[writer]}" in a clone of torchft-plus. The checkpoint is unchanged.'
    )


def _reader(path: str) -> FileSystemReader:
    if "://" not in path:
        return FileSystemReader(path)
    from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader  # Needs fsspec.

    return FsspecReader(path)
