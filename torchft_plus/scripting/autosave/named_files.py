"""Reads the small files that a command names. Nothing here imports torch."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

_MOST_BYTES = 1 << 20


def named_files(argv: Sequence[str]) -> dict[str, bytes]:
    """Return the contents of the files among the arguments, by the path as it is given."""
    found: dict[str, bytes] = {}
    for word in argv[1:]:
        name = word.rpartition("=")[2]
        path = Path(name.removeprefix("@"))  # argparse reads further arguments from @FILE.
        with contextlib.suppress(OSError, ValueError):
            if path.is_file() and path.stat().st_size <= _MOST_BYTES:
                found[name] = path.read_bytes()
    return found
