"""A process that ends a run's Monarch jobs if the launcher dies without doing so. Idle workers would hold their nodes.

It runs this file as a script, and imports Monarch only when it has a job to end.

Only the user's job object knows how to end its job, so it is pickled. Promise P9 still holds: the bytes pass through an
anonymous pipe from the launcher to its own child, and never come from the network or from a file.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import subprocess
import sys
import threading
from typing import BinaryIO


class JobGuard:
    """The launcher's end of the pipe to that process, which starts with the first job. Any thread may call it."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._lock = threading.Lock()

    def add(self, key: int, pickled_job: bytes) -> None:
        """Have the job ended if this process dies. Raises OSError."""
        with self._lock:
            if self._process is None:
                # In a session of its own, it gets none of the terminal's signals.
                self._process = subprocess.Popen(
                    [sys.executable, "-P", __file__],
                    env=child_environment(),
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    start_new_session=True,
                )
            self._send(key, pickled_job)

    def remove(self, key: int) -> None:
        """Note that the job has ended."""
        with self._lock, contextlib.suppress(OSError):
            self._send(key, None)

    def close(self, limit_s: float) -> None:
        """Let the process end the jobs that are left, and exit."""
        with self._lock:
            process = self._process
            self._process = None
        if process is not None:
            with contextlib.suppress(OSError, subprocess.TimeoutExpired):
                assert process.stdin is not None
                process.stdin.close()
                process.wait(limit_s)

    def _send(self, key: int, pickled_job: bytes | None) -> None:
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.write(pickle.dumps((key, pickled_job)))
            self._process.stdin.flush()


def child_environment() -> dict[str, str]:
    """Return the environment for a process that loads a pickled job, and so must find the script's modules."""
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}


def _serve(pipe: BinaryIO) -> None:
    jobs: dict[int, bytes | None] = {}
    with contextlib.suppress(EOFError, pickle.UnpicklingError):
        while True:
            key, pickled_job = pickle.load(pipe)
            jobs[key] = pickled_job
    for pickled_job in filter(None, jobs.values()):
        with contextlib.suppress(Exception):  # The other jobs must end all the same.
            pickle.loads(pickled_job).kill()


if __name__ == "__main__":
    _serve(sys.stdin.buffer)
