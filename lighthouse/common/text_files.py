"""Reads and decodes text files that users write."""

import errno
import os
from pathlib import Path

import webencodings

MOST_BYTES = 1 << 20


class TooLarge(OSError):
    """A file has more bytes than its reader takes."""

    def __init__(self, path: Path, most_bytes: int) -> None:
        size = f"{most_bytes >> 20} MiB" if most_bytes >> 20 else f"{most_bytes >> 10} KiB"
        super().__init__(errno.EFBIG, f"it is larger than {size}, which is the limit", str(path))


def read_bounded(path: Path, most_bytes: int = MOST_BYTES) -> bytes:
    """Return the contents of a file, a pipe or a device. A named pipe that nothing writes to is empty.

    Raises:
        OSError: it cannot be read. ``TooLarge`` if it has more than ``most_bytes``.
    """
    # Only a pipe gets an opener, since a rank under launch.copy_code must read its version's copy of a file.
    with open(path, "rb", opener=_open_pipe if path.is_fifo() else None) as file:
        data = file.read(most_bytes + 1)
    if len(data) > most_bytes:
        raise TooLarge(path, most_bytes)
    return data


def _open_pipe(path: str, flags: int) -> int:
    """Open a pipe without waiting for a writer. A read still waits for one that is there."""
    descriptor = os.open(path, flags | os.O_NONBLOCK)
    os.set_blocking(descriptor, True)
    return descriptor


def decode(data: bytes) -> str:
    """Decode UTF-8, or UTF-16 if a byte order mark says so, as in files from PowerShell. The mark is dropped.

    Raises:
        UnicodeDecodeError: it is neither.
    """
    # Unlike charset-normalizer, this never guesses: without a mark, what is not UTF-8 is an error.
    text, _ = webencodings.decode(data, "utf-8", errors="strict")
    return text
