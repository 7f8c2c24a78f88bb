"""Recognizes which torchtitan version and which commit wrote a checkpoint, and how it split the data."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable
from typing import Any

from torch.distributed.checkpoint import FileSystemReader
from torch.distributed.checkpoint.state_dict_loader import load

from lighthouse.common.messages import Head
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.manager.job.saves.hidden_errors import revealing_errors
from torchft_plus.core.manager.job.saves.storage_errors import is_out_of_memory, is_unknown, retried
from torchft_plus.titan import versions
from torchft_plus.titan.training.checkpoint import KEY, SavedHead

_EXTRAS = {"0.2": ".[titan02]", "0.3": ".[titan03]", "0.4": ".[titan04]"}
_FUSED = re.compile(r"layers\.\d+\.(feed_forward|moe)\b.*\.w13")
_SEPARATE = re.compile(r"layers\.\d+\.(feed_forward|moe)\b.*\.w3")
_LOADER_OF_RANK = re.compile(r"dataloader\.dp_rank_(\d+)\b")


def written_by(keys: Collection[str]) -> str | None:
    """Return the version whose stock models have these keys. 0.3 renamed the output layer, and 0.4 fused w1 and w3."""
    if any(map(_FUSED.match, keys)):
        return "0.4"
    if any(map(_SEPARATE.match, keys)):
        return "0.2" if "output.weight" in keys else "0.3"
    return None


def other_version_advice(path: str) -> str | None:
    """Return how to resume from the checkpoint at ``path`` if another torchtitan wrote it, and otherwise None."""
    writer = written_by(_keys(path))
    installed = "{}.{}".format(*versions.check_installed())
    if writer is None or writer == min(installed, "0.4"):  # 0.5 has the keys of 0.4.
        return None
    return (
        f"torchtitan {writer} wrote it, and {installed} stores the weights differently. To continue this run, install"
        f' {writer} again: pip install "{_EXTRAS[writer]}" in a clone of torchft-plus. The checkpoint is unchanged.'
    )


def data_ranks_of(path: str) -> int:
    """Return how many data-parallel ranks have saved their dataloader at ``path``. Our own checkpoints have none."""
    return len({match[1] for key in _keys(path) if (match := _LOADER_OF_RANK.match(key))})


def head_in(path: str) -> Head | None:
    """Return the commit that the checkpoint holds, or None if it has none. Not a collective."""
    saved = saved_head_in(path)
    return None if saved is None else Head(saved.step, saved.quorum_id)


def saved_head_in(path: str) -> SavedHead | None:
    """Return our entry of the checkpoint, or None if it has none. Not a collective."""
    key = f"train_state.{KEY}"
    return SavedHead.from_text(entry_in(path, key, "")) if key in _keys(path) else None


def entry_in(path: str, key: str, template: Any) -> Any:
    """Return one entry, which has the structure of ``template``. Not a collective."""
    entries = {key: template}
    _read(path, lambda reader: load(entries, storage_reader=reader, no_dist=True))
    return entries[key]


def texts_in(path: str, keys: Iterable[str]) -> dict[str, str]:
    """Return those of the text entries ``keys`` that the checkpoint has. Not a collective."""
    present = _keys(path)
    entries = {key: "" for key in keys if key in present}
    if entries:
        _read(path, lambda reader: load(entries, storage_reader=reader, no_dist=True))
    return entries


def _keys(path: str) -> Collection[str]:
    """Return no keys if the checkpoint is damaged, or has another format than torch's. Raise if the storage fails."""
    _reader_class(path)  # If torch lacks it, the checkpoint must not count as damaged.
    try:
        return _read(path, lambda reader: reader.read_metadata().state_dict_metadata)
    except Exception as error:  # Unpickling may raise anything.
        if is_unknown(error) or is_out_of_memory(error):
            raise
        return ()


def _read[T](path: str, read: Callable[[FileSystemReader], T]) -> T:
    """Repeat ``read`` while the storage fails. The other ranks may be unaware of it. Raises StorageUnavailable."""

    def attempt() -> T:
        with revealing_errors(path):
            return read(_reader_class(path)(path))

    return retried(attempt, f"the checkpoint {without_password(path)}")


def _reader_class(path: str) -> Callable[[str], FileSystemReader]:
    if "://" not in path:
        return FileSystemReader
    try:  # These modules need fsspec.
        from torch.distributed.checkpoint.fsspec_filesystem import FsspecReader
    except ModuleNotFoundError:  # Older releases of torch have only the private name.
        from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader

    return FsspecReader
