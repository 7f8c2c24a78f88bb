"""The state of torchtitan 0.4's Grain dataloader as plain values, which other groups can keep.

torchtitan pickles the cursor of a Hugging Face stream, and pickles are never sent over the network (P9). It is
therefore made to write the cursor as JSON.
"""

from __future__ import annotations

import functools
import importlib
import pickle
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np

from torchft_plus.data.reader_state import from_json, to_json

_CURSOR = "json_cursor"


@functools.cache
def write_cursors_as_json() -> None:
    """Replace the serializer of Hugging Face cursors. Call before a dataloader is built."""
    sources: Any = importlib.import_module("torchtitan.components.data.sources")
    sources.pickle = SimpleNamespace(dumps=_dumps, loads=_loads)


def from_stock(state: Any) -> Any:
    """Return a loader's state from a stock job's checkpoint as ``LoaderState`` gives it."""
    return _plain(_with_cursors(state, _dumps))


def to_stock(state: Any) -> Any:
    """Return the result of a loader's own ``state_dict`` as the stock job would have saved it."""
    return _with_cursors(state, pickle.dumps)


def _dumps(cursor: object) -> bytes:
    """A cursor that JSON cannot hold is pickled as usual, and stays in this process."""
    text = to_json(_plain(cursor))
    return pickle.dumps(cursor) if text is None else text.encode()


def _loads(data: bytes) -> object:
    return from_json(data.decode())[1] if data.startswith(b"{") else pickle.loads(data)


def _with_cursors(state: Any, dumps: Callable[[object], bytes]) -> Any:
    if isinstance(state, dict):
        if isinstance(cursor := state.get("hf"), bytes):
            state = {**state, "hf": dumps(_loads(cursor))}
        return {key: _with_cursors(value, dumps) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(_with_cursors(item, dumps) for item in state)
    return state


class LoaderState:
    """Saves and restores the state of ``loader``."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def state_dict(self) -> dict[str, Any]:
        """Return the loader's state, with each cursor as text."""
        return _plain(self._loader.state_dict())

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Inverse of ``state_dict``."""
        self._loader.load_state_dict(_restored(state_dict))


def _plain(state: Any) -> Any:
    if isinstance(state, dict):
        if isinstance(cursor := state.get("hf"), bytes) and cursor.startswith(b"{"):
            state = {**state, "hf": {_CURSOR: cursor[1:].decode()}}
        return {key: _plain(value) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(map(_plain, state))
    return state.item() if isinstance(state, np.generic) else state


def _restored(state: Any) -> Any:
    if isinstance(state, dict):
        if _CURSOR in state:  # The brace is added here, so text from another group is never read as a pickle.
            return b"{" + state[_CURSOR].encode()
        return {key: _restored(value) for key, value in state.items()}
    return type(state)(map(_restored, state)) if type(state) in (list, tuple) else state
