"""A real terminal, by tmux, for behaviour that a program shows only on a terminal."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator, Mapping
from pathlib import Path


class Screen:
    """The screen of a private tmux server."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._server = uuid.uuid4().hex
        self._environment = {**environment, "PATH": f"{Path(sys.executable).parent}:{environment['PATH']}"}

    def tmux(self, *words: str, check: bool = True) -> str:
        command = ["tmux", "-f", os.devnull, "-L", self._server, *words]
        return subprocess.run(
            command, env=self._environment, check=check, capture_output=True, text=True, timeout=30
        ).stdout

    def type(self, *keys: str) -> None:
        """Send keys. Each is literal text, or the name of a key such as Enter or C-c."""
        self.tmux("send-keys", *keys)

    def await_text(self, text: str) -> str:
        """Wait for ``text``, and return the whole screen."""
        end_s = time.monotonic() + 60
        while text not in (shown := self.tmux("capture-pane", "-p")):
            assert time.monotonic() < end_s, f"waited in vain for {text!r}:\n{shown}"
            time.sleep(0.1)
        return shown


@contextlib.contextmanager
def terminal(command: str, folder: Path, environment: Mapping[str, str] = os.environ) -> Iterator[Screen]:
    """Runs a shell command on 120 columns and 24 rows."""
    screen = Screen(environment)
    screen.tmux("new-session", "-d", "-x", "120", "-y", "24", "-c", str(folder), "sh", "-c", command)
    try:
        yield screen
    finally:
        screen.tmux("kill-server", check=False)
