"""Reads which tensor lies where in the files of torch.distributed.checkpoint, without executing their pickle."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any


class _Record:
    """Stands in for every class and function that the pickle names."""

    arguments: tuple[Any, ...]
    state: Any

    def __new__(cls, *arguments: Any) -> _Record:
        record = super().__new__(cls)
        record.arguments = arguments
        return record

    def __setstate__(self, state: Any) -> None:
        self.state = state


class _InertUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> type[_Record]:
        return _Record


def chunk_names(file: Path) -> dict[int, str]:
    """Return a name for the archive at each offset of a ``.distcp`` file. An unfinished checkpoint has none."""
    names: dict[int, str] = {}
    try:
        with file.with_name(".metadata").open("rb") as metadata:
            places = _InertUnpickler(metadata).load().state["storage_data"]
        for index, place in places.items():
            if place.state["relative_path"] == file.name:
                offset = index.state.get("offset")
                start = list(offset.arguments[0]) if offset else []
                names[place.state["offset"]] = index.state["fqn"] + (f" from {start}" if any(start) else "")
    except (OSError, EOFError, pickle.UnpicklingError, AttributeError, LookupError, TypeError, ValueError):
        return {}
    return names
