"""Builds ``file_calls.c``, and reads what it has recorded."""

from __future__ import annotations

import contextlib
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple


class Call(NamedTuple):
    pid: int
    thread: int
    in_loop: bool
    name: str
    path: str


def until(condition: Callable[[], object], limit_s: float = 240) -> None:
    end_s = time.monotonic() + limit_s
    while not condition():
        assert time.monotonic() < end_s, "waited in vain"
        time.sleep(0.05)


class FileCalls:
    """Watches the processes that have ``environment``. The folder ``shared`` can be paused."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.shared, library = folder, folder / "shared", folder / "file_calls.so"
        self.shared.mkdir()
        source = Path(__file__).with_suffix(".c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        self.environment = os.environ | {"LD_PRELOAD": str(library), "FILE_CALLS": str(folder)}

    def calls(self) -> list[Call]:
        rows = (line.split(" ", 4) for line in (self.folder / "calls").read_text().split("\n")[:-1])
        return [Call(int(pid), int(thread), in_loop == "1", *rest) for pid, thread, in_loop, *rest in rows]

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Pause ``shared``. The block begins once a call waits."""
        (self.folder / "held").unlink(missing_ok=True)
        (self.folder / "paused").touch()
        try:
            until((self.folder / "held").exists)
            yield
        finally:
            (self.folder / "paused").unlink()
