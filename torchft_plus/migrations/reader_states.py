"""Converts the states of data readers from format 1, which bf1a26e wrote. It has lists where format 2 has tables."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, cast

_MAPPINGS = {"dict": "builtins.dict", "counter": "collections.Counter"}


def current_state(document: Any) -> dict[str, Any]:
    """Return a parsed text of ``to_json`` in today's form."""
    if not isinstance(document, list):
        return document
    state, tensors = cast("list[Any]", document)
    return {"state": _current_value(state), "tensors": tensors}


def current_titan_states(states: Mapping[str, Sequence[Any]]) -> dict[str, Any]:
    """Return the states of TorchTitan's readers in today's form. In format 1, each is only the loader's own state.

    A resumed run may have stored such a state again, so an entry of any format can have it.
    """
    return {name: [position, _with_place(text, position)] for name, (position, text) in states.items()}


def _with_place(text: str, position: int) -> str:
    if not text.startswith("["):
        return text
    try:
        state, tensors = json.loads(text)
    except (ValueError, RecursionError):
        return text  # ``from_json`` reports the damage.
    saved = {"position": position, "epoch": 0, "state": state}
    return json.dumps({"format": 2, **current_state([saved, tensors])})


def current_entry(document: Any) -> dict[str, Any]:
    """Return a parsed text of ``to_stored`` in today's form."""
    if not isinstance(document, list):
        return document
    layout, states = cast("list[Any]", document)
    return {"layout": layout, "states": states}


def _current_value(node: Any) -> Any:
    """Rewrite the mappings whose keys are not all strings. They were stored as lists of pairs."""
    if isinstance(node, list):
        return [_current_value(item) for item in cast("list[Any]", node)]
    if not isinstance(node, dict):
        return node
    table = cast("dict[str, Any]", node)
    if kind := _MAPPINGS.get(str(table.get("!"))):
        try:
            entries = {json.dumps(key): _current_value(item) for key, item in table["items"]}
        except (KeyError, TypeError, ValueError):
            return table  # ``decode`` reports the damage.
        return {"!": "mapping", "class": kind, "entries": entries}
    return {name: _current_value(item) for name, item in table.items()}
