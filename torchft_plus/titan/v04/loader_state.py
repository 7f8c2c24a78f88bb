"""The state of torchtitan 0.4's Grain dataloader as plain values, which other groups can keep.

torchtitan pickles the cursor of a Hugging Face stream, and a pickle from another group is never loaded (P9). It is
therefore made to write the cursor as JSON.
"""

from __future__ import annotations

import functools
import hmac
import importlib
import pickle
import secrets
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np

from torchft_plus.core.data.streams.reader_state import from_json, to_json
from torchft_plus.core.state.errors import StateError

_CURSOR = "json_cursor"
_KEY = secrets.token_bytes(32)
"""Signs the cursors that this process pickles. It never leaves the process."""


@functools.cache
def write_cursors_as_json() -> None:
    """Replace the serializer of Hugging Face cursors. Call before a dataloader is built."""
    sources: Any = importlib.import_module("torchtitan.components.data.sources")
    sources.pickle = SimpleNamespace(dumps=_dumps, loads=_loads)


def from_stock(state: Any) -> Any:
    """Return a loader's state from a stock job's checkpoint as ``LoaderState`` gives it."""
    return _plain(_with_cursors(state, lambda cursor: _dumps(pickle.loads(cursor))))


def to_stock(state: Any) -> Any:
    """Return the result of a loader's own ``state_dict`` as the stock job would have saved it."""
    return _with_cursors(state, lambda cursor: pickle.dumps(_loads(cursor)))


def _dumps(cursor: object) -> bytes:
    """Serialize a cursor as JSON. One that JSON cannot hold is pickled, and only this process can load it."""
    text = to_json(_plain(cursor))
    return _signed(pickle.dumps(cursor)) if text is None else text.encode()


def _loads(data: bytes) -> object:
    return from_json(data.decode()) if data.startswith(b"{") else pickle.loads(_own_pickle(data))


def _signed(pickled: bytes) -> bytes:
    return hmac.new(_KEY, pickled, "sha256").hexdigest().encode() + b":" + pickled


def _own_pickle(signed: bytes) -> bytes:
    pickled = signed.partition(b":")[2]
    if not hmac.compare_digest(signed, _signed(pickled)):
        raise StateError("the cursor of a Hugging Face stream is a pickle from another process")
    return pickled


def _with_cursors(state: Any, convert: Callable[[bytes], bytes]) -> Any:
    if isinstance(state, dict):
        if isinstance(cursor := state.get("hf"), bytes):
            state = {**state, "hf": convert(cursor)}
        return {key: _with_cursors(value, convert) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(_with_cursors(item, convert) for item in state)
    return state


class LoaderState:
    """Saves and restores the state of ``loader``."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def state_dict(self) -> dict[str, Any]:
        """Return the loader's state, with each cursor as text."""
        return _plain(self._loader.state_dict())

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a result of ``state_dict``.

        Raises:
            StateError: another process has pickled a cursor.
        """
        self._loader.load_state_dict(_restored(state_dict))


def _plain(state: Any) -> Any:
    if isinstance(state, dict):
        cursor = state.get("hf")
        if isinstance(cursor, bytes) and cursor.startswith(b"{"):
            state = {**state, "hf": {_CURSOR: cursor[1:].decode()}}
        return {key: _plain(value) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(map(_plain, state))
    return state.item() if isinstance(state, np.generic) else state


def _restored(state: Any) -> Any:
    if isinstance(state, dict):
        if isinstance(cursor := state.get("hf"), bytes):
            _own_pickle(cursor)  # Refuse it before the loader has changed.
        if _CURSOR in state:
            return b"{" + state[_CURSOR].encode()
        return {key: _restored(value) for key, value in state.items()}
    return type(state)(map(_restored, state)) if type(state) in (list, tuple) else state
