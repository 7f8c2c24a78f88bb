"""Shows the script's own output on the launcher's console, by following the log of one group's first rank."""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from lighthouse.common.deadlines import LOG_CLOSE_S
from lighthouse.history.event import Event

_LOOK_EVERY_S = 0.5
_MOST_BYTES = 1 << 16
"""Of more new output than this, only the end is shown."""
_PROGRESS_BAR = re.compile(r"\d%\||(it/s|s/it)[,\]]")
_CONTROL = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def lines_to_show(output: bytes) -> list[str]:
    """Return the lines as a terminal would leave them, without progress bars, which the launcher's status replaces."""
    lines = (line.rstrip("\r").rpartition("\r")[2] for line in output.decode(errors="replace").split("\n"))
    plain = (_CONTROL.sub("", line).rstrip() for line in lines)
    return [line for line in plain if line and not _PROGRESS_BAR.search(line)]


@dataclass(slots=True)
class _Place:
    group: str
    log: Path
    offset: int | None
    """How much of the log has been shown. None: whatever it holds at the next look."""


class Echo:
    """Follows the first group until it fails, and then one that has kept training. Only its own thread reads files.

    Nothing is shown of hosts that do not share the run folder.

    Args:
        folder: the run folder.
        is_local: whether the groups run on this machine.
        show: prints a line.
    """

    def __init__(self, folder: Path, is_local: bool, show: Callable[[str], None]) -> None:
        self._folder = folder
        self._is_local = is_local
        self._show = show
        self._logs: dict[str, Path] = {}
        self._first_group = ""
        self._followed = ""
        """Empty from a failure of that group until another commits a step."""
        self._switches: deque[_Place] = deque()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="echo", daemon=True)
        self._thread.start()

    def feed(self, event: Event) -> None:
        """Receive an event from any log."""
        group = event.subject
        if event.kind == "run":
            self._first_group = next(iter(event.texts("groups")), "")
        elif event.kind == "spawn" and (hosts := event.texts("hosts")):
            root = self._folder if self._is_local else self._folder / "hosts" / hosts[0]
            self._logs[group] = root / "logs" / f"{group}.0.log"
            if group == self._first_group and event.integer("life") == 1:
                self._follow(group, 0)
        elif event.kind == "exit" and event.fields.get("first") and group == self._followed:
            self._followed = ""
        elif event.kind == "took_over" or (event.kind == "commit" and not self._followed):
            self._follow(group, None)

    def close(self) -> None:
        """Show the rest of the output."""
        self._closing.set()
        self._thread.join(LOG_CLOSE_S)

    def _follow(self, group: str, offset: int | None) -> None:
        if group in self._logs and group != self._followed:
            self._followed = group
            self._switches.append(_Place(group, self._logs[group], offset))

    def _run(self) -> None:
        place: _Place | None = None
        is_last = False
        while not is_last:
            is_last = self._closing.wait(_LOOK_EVERY_S)
            if place is not None:
                self._look(place)
            while self._switches:
                self._look(place := self._switches.popleft())

    def _look(self, place: _Place) -> None:
        with contextlib.suppress(OSError), place.log.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            shown = size if place.offset is None else place.offset
            shown = 0 if shown > size else shown  # The log has been rotated.
            start = file.seek(max(shown, size - _MOST_BYTES))
            output = file.read(size - start)
            # The last line may be unfinished. What precedes a carriage return in it will be overwritten.
            end = output.rfind(b"\n") + 1
            place.offset = start + max(end, output.rfind(b"\r", 0, -1))
            if start > shown:
                self._show(f"{place.group}| ... (see {place.log})")
            for line in lines_to_show(output[:end]):
                self._show(f"{place.group}| {line}")
