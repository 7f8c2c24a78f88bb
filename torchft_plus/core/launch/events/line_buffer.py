"""Cuts a stream of bytes at the ends of lines, in linear time and bounded memory. Pure."""

from __future__ import annotations

MOST_LINE_BYTES = 16 << 20
"""Far more than any event. A crashed host can leave gigabytes of zeros in a log."""


class LineBuffer:
    """Keeps the unfinished line. One that outgrows ``MOST_LINE_BYTES`` is dropped."""

    def __init__(self) -> None:
        self._rest: bytearray | None = bytearray()
        """None within a dropped line."""

    def add(self, block: bytes) -> bytes:
        """Return the lines that ``block`` completes, each with its newline."""
        if self._rest is None:
            _, newline, block = block.partition(b"\n")
            if not newline:
                return b""
            self._rest = bytearray()
        whole = b""
        if end := block.rfind(b"\n") + 1:
            whole = bytes(self._rest) + block[:end]
            self._rest.clear()
        self._rest += block[end:]
        if len(self._rest) > MOST_LINE_BYTES:
            self._rest = None
        return whole
