"""The worker's side of the JSON-lines channel to the bench. Standard library only."""

from __future__ import annotations

import ctypes
import json
import os
import sys
import threading
from collections.abc import Iterator
from typing import Any


class Channel:
    """Reads commands from stdin and replies on the original stdout; redirects prints to stderr.

    EOF on stdin means that the bench is gone.
    """

    def __init__(self) -> None:
        sys.stdout.flush()
        self._answers = os.fdopen(os.dup(1), "w", buffering=1, encoding="utf-8")
        os.dup2(2, 1)

    def send(self, **fields: Any) -> None:
        """Write one line."""
        self._answers.write(json.dumps(fields) + "\n")

    def receive(self) -> dict[str, Any] | None:
        """Block for the next command; None when the bench has closed the channel."""
        line = sys.stdin.readline()
        return json.loads(line) if line else None

    def __iter__(self) -> Iterator[dict[str, Any]]:
        return iter(self.receive, None)

    def end_with_bench(self) -> None:
        """Exit when the channel closes. The only command still accepted is to hold the GIL, like a deadlock in C."""

        def listen() -> None:
            for command in self:
                ctypes.PyDLL(None).sleep(command["hold_gil_s"])  # Unlike CDLL, PyDLL keeps the GIL.
            sys.stderr.flush()
            os._exit(0)

        threading.Thread(target=listen, daemon=True).start()
