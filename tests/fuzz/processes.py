"""The launcher's side of the zygote: start, signal and await processes."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from pathlib import Path
from typing import Any

IMPORTS_S = 120
GRACE_S = 10
TESTS = Path(__file__).resolve().parent.parent


class Child:
    """One forked process."""

    def __init__(self, zygote: ZygoteClient, identity: str) -> None:
        self._zygote = zygote
        self._identity = identity
        self._over = threading.Event()
        self.status: int | None = None
        """Exit status, negative for a signal; None while it runs."""

    def signal(self, number: signal.Signals) -> None:
        self._zygote.tell({"signal": self._identity, "number": int(number)})

    def wait(self, timeout_s: float) -> bool:
        """True once it has ended."""
        return self._over.wait(timeout_s)

    def ended(self, status: int) -> None:
        self.status = status
        self._over.set()


class Ranks:
    """The processes of one group. When one fails the others are killed, as a launcher does."""

    def __init__(self, children: list[Child]) -> None:
        self._children = children
        self._deadline: float | None = None
        self.status: int | None = None
        """None while the group runs. Otherwise 0, or the lowest other status with which a rank ended by itself."""

    def signal(self, number: signal.Signals) -> None:
        for child in self._children:
            child.signal(number)

    def wait(self, timeout_s: float) -> None:
        """Wait for a rank that is still running, then update ``status``."""
        for child in [child for child in self._children if child.status is None][:1]:
            child.wait(timeout_s)
        statuses = [child.status for child in self._children]
        failed = [status for status in statuses if status]
        if self.status is not None or (None in statuses and not failed):
            return
        self._deadline = self._deadline or time.monotonic() + GRACE_S  # for the others to log their error
        if None not in statuses or -signal.SIGKILL in failed or time.monotonic() > self._deadline:
            self.kill()
            self.status = min(failed, default=0)

    def kill(self) -> None:
        for child in self._children:
            if child.status is None:
                child.signal(signal.SIGKILL)
                child.wait(10)


class ZygoteClient:
    """Starts a zygote; thread-safe. ``close`` ends it and all its children.

    Args:
        log: file for its output.
        environment: for it and its children; see ``planted.VARIABLE``.
    """

    def __init__(self, log: Path, environment: dict[str, str] | None = None) -> None:
        ours, theirs = socket.socketpair()
        given = [os.path.abspath(one) for one in os.environ.get("PYTHONPATH", "").split(os.pathsep) if one]
        path = os.pathsep.join([*given, str(TESTS), str(TESTS.parent)])  # it runs in another folder
        one = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
        merged = {**os.environ, **one, "PYTHONPATH": path, **(environment or {})}
        with log.open("ab") as file:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "fuzz.zygote", str(theirs.fileno())],
                pass_fds=[theirs.fileno()], env=merged, cwd=log.parent, stdin=subprocess.DEVNULL, stdout=file, stderr=file,
            )  # fmt: skip
        theirs.close()
        self._log = log
        self._connection = ours
        self._lock = threading.Lock()
        self._children: dict[str, Child] = {}
        self._ready = threading.Event()
        self._reader = threading.Thread(target=self._read, name="zygote", daemon=True)
        self._reader.start()
        if not self._ready.wait(IMPORTS_S):
            raise RuntimeError(f"the zygote is not ready: {log.read_text()[-2000:]}")

    def run(
        self, *, environment: dict[str, str], log: Path, script: Path | None = None, module: str = ""
    ) -> Child:
        """Fork a child that runs ``script`` or ``module``."""
        identity = uuid.uuid4().hex
        child = self._children[identity] = Child(self, identity)
        what = {"script": str(script)} if script is not None else {"module": module}
        self.tell({"run": identity, "environment": environment, "log": str(log), **what})
        return child

    def tell(self, order: dict[str, Any]) -> None:
        with self._lock:
            try:
                self._connection.sendall(json.dumps(order).encode() + b"\n")
            except OSError as error:
                raise RuntimeError(f"the zygote has ended: {self._log.read_text()[-2000:]}") from error

    def close(self) -> None:
        self._connection.shutdown(socket.SHUT_WR)
        try:
            self._process.wait(30)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._reader.join(10)
        self._connection.close()

    def _read(self) -> None:
        rest = b""
        while received := self._connection.recv(1 << 16):
            lines = (rest + received).split(b"\n")
            rest = lines.pop()
            for line in lines:
                answer = json.loads(line)
                if "ready" in answer:
                    self._ready.set()
                elif "ended" in answer:
                    self._children.pop(answer["ended"]).ended(answer["status"])
        self._ready.set()
        for child in list(self._children.values()):
            child.ended(-signal.SIGKILL)
