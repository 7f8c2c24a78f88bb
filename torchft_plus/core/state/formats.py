"""The format version in state dicts that users put into their own checkpoints."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lighthouse.common.formats import check_format

VERSION_KEY = "format_version"


def versioned(state: dict[str, Any], version: int, started: bool) -> dict[str, Any]:
    """Return ``state`` with its format version, once training has started.

    Before that, a state dict is the template that ``torch.distributed.checkpoint.load`` fills in. torch fails on a key
    that the checkpoint lacks, and a stored state need not have a version.
    """
    return {**state, VERSION_KEY: version} if started else state


def check_version(state: Mapping[str, Any], newest: int, what: str) -> int:
    """Return the format version of ``state``.

    Raises:
        FormatError: it is newer than ``newest``.
    """
    return check_format(what, state.get(VERSION_KEY), newest)
