"""The names and small files of an autosave folder, for the ranks that write it and the launcher that removes it."""

from __future__ import annotations

import json
from typing import Any, BinaryIO, cast

from lighthouse.common.formats import check_format

SUBFOLDER = "torchft-plus-autosave"
"""All files are in this subfolder of the folder that the user names."""
RECORD = "job.json"
OWNER = "owner.json"
SUSPECT = "suspect.json"
FORMAT = 1
"""The version of these three files, and of markers and probes."""
MOST_BYTES = 16 << 20


class Damaged(OSError):
    """A small file does not hold what we write."""

    def __init__(self, name: str, problem: Exception | None = None) -> None:
        super().__init__(f"{name} is damaged" + (f" ({problem})" if problem else ""))


def parse(file: BinaryIO, name: str) -> dict[str, Any]:
    """Return the contents of a small file. Raises Damaged, another OSError, or FormatError."""
    data = file.read(MOST_BYTES + 1)
    try:
        parsed = json.loads(data) if len(data) <= MOST_BYTES else None
    except (ValueError, RecursionError) as error:
        raise Damaged(name) from error
    if not isinstance(parsed, dict):
        raise Damaged(name)
    document = cast("dict[str, Any]", parsed)
    check_format(name, document.get("format"), FORMAT)
    return document
