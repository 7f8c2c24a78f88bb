"""Encodes a data loader's ``state_dict`` as JSON. It is sent to other groups, and pickle is never sent (P9)."""

from __future__ import annotations

import functools
import json
import logging
from collections.abc import Sequence
from typing import Any

import torch

from lighthouse.common.formats import check_format
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.memory import dtype_by_name, dtype_name
from torchft_plus.core.state.model.values import Json, decode, encode, parse_json, reference
from torchft_plus.migrations.reader_states import current_entry, current_state, current_titan_states

logger = logging.getLogger(__name__)

FORMAT = 2
"""Format version of everything that readers store."""
_NAME = "the state of the data loader"


def to_json(state: object) -> str | None:
    """Encode plain values and tensors (such as RNG states) as JSON. For anything else, warn once and return None."""
    tensors: list[Any] = []

    def keep(path: str, tensor: torch.Tensor) -> Json:
        tensors.append(
            [dtype_name(tensor.dtype), list(tensor.shape), encode(tensor.flatten().tolist(), path)]
        )
        return reference(str(len(tensors) - 1))

    try:
        document = {"format": FORMAT, "state": encode(state, _NAME, keep), "tensors": tensors}
        return json.dumps(document, separators=(",", ":"))
    except StateError as error:
        _warn_once(str(error).partition(":")[0])
        return None


def from_json(text: str) -> Any:
    """Inverse of ``to_json``.

    Raises:
        FormatError: a later release wrote ``text``.
        StateError: ``text`` cannot be decoded.
    """
    document = current_state(parse_json(text.encode(), _NAME))
    check_format(_NAME, document.get("format"), FORMAT)
    tensors = document["tensors"]

    def tensor(index: str) -> torch.Tensor:
        dtype, shape, values = tensors[int(index)]
        return torch.tensor(decode(values, _NAME), dtype=dtype_by_name(dtype)).reshape(shape)

    return decode(document["state"], _NAME, tensor)


def to_stored(layout: object, states: object, attributes: str = "", metric_rows: Sequence[Any] = ()) -> str:
    """Return a checkpoint's entry for the ``reader_states`` of one rank, which apply only under ``layout``.

    It also holds the changed ``attributes`` of that rank's modules and its last ``metric_rows``, because torch cannot
    load optional entries.
    """
    given = {"attributes": attributes, "metric_rows": metric_rows}
    optional = {name: value for name, value in given.items() if value}
    return json.dumps({"format": FORMAT, "layout": layout, "states": states, **optional})


def stored_attributes(text: str) -> str | None:
    """Return the ``attributes`` that were passed to ``to_stored``, if any."""
    return current_entry(json.loads(text)).get("attributes")


def stored_metric_rows(text: str) -> list[Any]:
    """Return the ``metric_rows`` that were passed to ``to_stored``."""
    return current_entry(json.loads(text)).get("metric_rows", [])


def from_stored(text: str) -> tuple[Any, dict[str, Any]]:
    """Inverse of ``to_stored``.

    Raises:
        FormatError: a later release wrote ``text``.
    """
    stored = current_entry(json.loads(text))
    check_format("the checkpoint's entry for the states of the data readers", stored.get("format"), FORMAT)
    return stored["layout"], current_titan_states(stored["states"])


@functools.lru_cache(maxsize=16)
def _warn_once(reason: str) -> None:
    logger.warning(
        "%s: a restarted group will read its data from the beginning, while the other groups train", reason
    )
