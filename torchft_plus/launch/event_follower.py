"""Follows the event logs of a run: the only channel from training processes to the launcher."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection
from pathlib import Path

from lighthouse.common.events import OVERFLOW
from lighthouse.history.event import Event, parse_event, source_of


class EventFollower:
    """Follows the ``*.jsonl`` files of a folder, and the pipe for events that could not be written to disk.

    Args:
        folder: an existing folder.
        only: the names of the logs to follow; by default all.
    """

    def __init__(self, folder: Path, only: Collection[str] = ()) -> None:
        self._folder = folder
        self._only = [f"{name}.jsonl" for name in only]
        self._files: dict[str, int] = {}
        self._rest: dict[int, bytes] = {}
        self._overflow: int | None = None
        with contextlib.suppress(OSError):  # Not every file system has pipes.
            (folder / OVERFLOW).unlink(missing_ok=True)  # Left behind by a reader that was killed.
            os.mkfifo(folder / OVERFLOW, 0o600)
            self._overflow = os.open(folder / OVERFLOW, os.O_RDONLY | os.O_NONBLOCK)

    def read(self) -> list[Event]:
        """Return the new events of all files, oldest first."""
        events = (parse_event(*source_of(log), line) for log, line in self.read_lines())
        return sorted((event for event in events if event is not None), key=lambda event: event.time)

    def read_lines(self) -> list[tuple[str, bytes]]:
        """Return the new lines, each with the name of its log."""
        lines: list[tuple[str, bytes]] = []
        with contextlib.suppress(OSError):
            for name in os.listdir(self._folder):
                if name in self._only or (name.endswith(".jsonl") and not self._only):
                    lines += [(name, line) for line in self._open(name)]
        lines += [
            (name, line) for name, descriptor in self._files.items() for line in self._lines(descriptor)
        ]
        if self._overflow is not None:
            for line in self._lines(self._overflow):
                name, _, line = line.partition(b" ")
                lines.append((name.decode(errors="replace"), line))
        return [(name.removesuffix(".jsonl"), line) for name, line in lines]

    def close(self) -> None:
        """Close the files."""
        for descriptor in self._files.values():
            os.close(descriptor)
        self._files.clear()
        if self._overflow is not None:
            os.close(self._overflow)
            self._overflow = None
            with contextlib.suppress(OSError):
                (self._folder / OVERFLOW).unlink()

    def _open(self, name: str) -> list[bytes]:
        """Open the file that currently has this name. If the previous one was rotated, return its last lines."""
        old, path = self._files.get(name), os.path.join(self._folder, name)
        if old is not None and os.path.samestat(os.fstat(old), os.stat(path)):
            return []
        self._files[name] = os.open(path, os.O_RDONLY)
        if old is None:
            return []
        lines = self._lines(old)
        del self._rest[old]
        os.close(old)
        return lines

    def _lines(self, descriptor: int) -> list[bytes]:
        chunks = [self._rest.get(descriptor, b"")]
        with contextlib.suppress(OSError):
            while chunk := os.read(descriptor, 1 << 16):
                chunks.append(chunk)
        *lines, self._rest[descriptor] = b"".join(chunks).split(b"\n")
        return lines
