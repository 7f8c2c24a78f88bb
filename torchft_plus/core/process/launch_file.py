"""Gives the processes of a launch its run file as it was at the launch. Nothing here imports torch.

The text travels in a variable. So it needs no shared folder, only the user can read it, and the file keeps its path in
commands and messages.
"""

from __future__ import annotations

import base64
import functools
import json
import logging
import os
import zlib
from pathlib import Path

logger = logging.getLogger(__name__)

VARIABLE = "TORCHFT_PLUS_RUN_FILE"
_MOST_BYTES = 120_000
"""Linux starts no program with a variable of more than 128 KiB."""


def variables(path: Path, text: str | None) -> dict[str, str]:
    """Return the variable that makes a process read ``text`` in place of the run file at ``path``.

    Without a text it is empty, which replaces an inherited value.
    """
    return {VARIABLE: "" if text is None else _encoded(os.path.abspath(path), text)}


def text_of(path: Path) -> str | None:
    """Return the launch's text of the file at ``path``, or None if that is not the run file of this process's launch."""
    try:
        original, text = json.loads(zlib.decompress(base64.b64decode(os.environ.get(VARIABLE, ""))))
    except (ValueError, zlib.error):
        return None
    return text if os.path.abspath(path) == original else None


@functools.lru_cache(maxsize=1)
def _encoded(path: str, text: str) -> str:
    value = base64.b64encode(zlib.compress(json.dumps([path, text]).encode())).decode()
    if len(value) <= _MOST_BYTES:
        return value
    logger.warning(
        "%s is too large to be passed on, so a group that restarts after an edit of it stays out.", path
    )
    return ""
