"""Stores a checkpoint folder's ``History``."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass

from lighthouse.common.formats import FormatError, check_format
from lighthouse.common.ownership import OWN_FOLDER
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.manager.job.folders.history import Checkpoint, History
from torchft_plus.core.manager.job.saves.storage import Storage
from torchft_plus.core.process.typed_json import validated

FORMAT = 1
_FILE = f"{OWN_FOLDER}/history.json"
_MAX_BYTES = 16 << 20


@dataclass(frozen=True, slots=True)
class _Row(Checkpoint):
    continues: Checkpoint | None


@dataclass(frozen=True, slots=True)
class _Contents:
    discarded: list[_Row]


def read_history(storage: Storage, root: str) -> History:
    """Return the history of the folder ``root``.

    Raises:
        OSError: the storage has failed.
        FormatError: the file is damaged, or a later release wrote it.
    """
    data = storage.read_record(f"{root}/{_FILE}", _MAX_BYTES)
    if data is None:
        return History()
    name = without_password(storage.describe(f"{root}/{_FILE}"))
    try:
        content = json.loads(data)
        check_format(name, content["format_version"], FORMAT)
        rows = validated(_Contents, content).discarded
        return History({Checkpoint(row.step, row.stamp): row.continues for row in rows})
    except FormatError:
        raise
    except (ValueError, LookupError, TypeError, RecursionError) as error:
        raise FormatError(
            f"{name} is damaged ({error}), so it is not known which checkpoints were discarded: remove that file,"
            " and the checkpoints that you do not want to continue"
        ) from error


def write_history(storage: Storage, root: str, history: History) -> None:
    """Replace the history of the folder ``root`` atomically. Raises OSError."""
    rows = [
        {**asdict(checkpoint), "continues": None if parent is None else asdict(parent)}
        for checkpoint, parent in history.discarded.items()
    ]
    text = json.dumps({"format_version": FORMAT, "discarded": rows})
    storage.write_record(f"{root}/{_FILE}", text.encode(), sync=True)


def change_history(storage: Storage, root: str, change: Callable[[History], History]) -> set[Checkpoint]:
    """Apply ``change`` to the history of the folder ``root``, and return the checkpoints that this discards.

    Raises:
        OSError: the history cannot be read, understood or written. It is then as before.
    """
    try:
        old = read_history(storage, root)
    except FormatError as error:  # A save fails on all its ranks only with an OSError.
        raise OSError(str(error)) from error
    new = change(old)
    if new != old:
        write_history(storage, root, new)
    return new.discarded.keys() - old.discarded.keys()
