"""Follows the JSON lines that running processes write."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

Line = dict[str, Any]


class Follower:
    """The complete lines of one file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self.lines: list[Line] = []

    def more(self) -> list[Line]:
        """The new lines since the last call."""
        if not self._path.exists():
            return []
        with self._path.open("rb") as file:
            file.seek(self._offset)
            text = file.read()
        whole = text[: text.rfind(b"\n") + 1]
        self._offset += len(whole)
        found = [json.loads(line) for line in whole.splitlines()]
        self.lines += found
        return found


def read(path: Path) -> list[Line]:
    """All whole lines of a file."""
    return Follower(path).more()
