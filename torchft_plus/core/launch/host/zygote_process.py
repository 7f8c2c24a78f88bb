"""The launcher's side of the zygote: starts it, requests ranks from it, and replaces it when it dies."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.host import zygote
from torchft_plus.core.launch.host.process import ChildProcess
from torchft_plus.core.process import imported

IMPORT_DEADLINE_S = 600.0
"""Imports from a shared file system may take minutes."""
FORK_DEADLINE_S = deadlines.FORK_S
_FIRST_BACKOFF_S = 1.0
_LONGEST_BACKOFF_S = 60.0
_FORK_SAFE = {
    # Without this, pyarrow starts a thread when it is imported.
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
    # With this, torch counts GPUs without initialising the driver, which is slow and would spoil a rank's own forks.
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",
}


class ZygoteProcess:
    """Owns the zygote of one host. The process that creates it must adopt orphans (``prctl.adopt_orphans``).

    Args:
        arguments: what follows ``python`` in the command of a rank; see ``zygote.python_arguments``.
        preload: the modules to import.
        environment: the variables that all ranks share. Libraries read some at import, so no rank may change them.
        log: the file for its output.
        on_change: called with the zygote's pid, its new state ("ready", "lost" or "unusable"), and the reason.
        imports: the ``imported.Imports`` of a rank, which the zygote repeats as far as it can.
        devices: the variables that select some rank's GPUs. The zygote has them, so that it counts as many as a rank.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        preload: Sequence[str],
        environment: Mapping[str, str],
        log: Path,
        on_change: Callable[[int, str, str], None],
        imports: bytes | None = None,
        *,
        devices: Mapping[str, str] | None = None,
    ) -> None:
        self._imports = imports or zygote.NO_IMPORTS
        self._command = [
            sys.executable,
            "-m",
            zygote.__name__,
            str(os.getpid()),
            ",".join(preload),
            *arguments,
        ]
        self._environment = _FORK_SAFE | dict(environment)
        self._devices = dict(devices or {})
        self._log = log
        self._on_change = on_change
        self._child: ChildProcess | None = None
        self._retired: ChildProcess | None = None
        """The zygote, if it has named fewer imports and is ending, so that another can begin with those."""
        self._channel: socket.socket | None = None
        self._ready = False
        self._due_s: float | None = 0.0
        """When the next zygote may start, or the current one's deadline to be ready. None: no further zygote is started."""
        self._delay_s = _FIRST_BACKOFF_S

    @property
    def importing(self) -> bool:
        """True while the zygote is running but cannot fork yet."""
        return self._channel is not None and not self._ready

    @property
    def is_warm(self) -> bool:
        """True if the zygote can fork."""
        return self._ready

    def poll(self, now_s: float, *, may_start: bool) -> None:
        """Start, check or reap the zygote. Never blocks.

        Args:
            now_s: monotonic time.
            may_start: whether starting a zygote now would slow down no recovering group.
        """
        if self._child is None:
            if may_start and self._due_s is not None and now_s >= self._due_s:
                self._start(now_s)
            return
        has_ended = self._child.reap()
        if self.importing:
            self._await_imports(self._child, now_s)
        if has_ended:
            self._ended(self._child, now_s)

    def fork(self, environment: Mapping[str, str], stdin: int, output: int, *report: int) -> int | None:
        """Fork a rank as a child of this process. Return its pid, or None if it has to be started cold.

        Args:
            environment: the whole environment of the rank.
            stdin: the descriptor of its standard input.
            output: the descriptor of its standard output and error.
            report: the descriptor to which it reports its imports, if any.
        """
        if not (self._ready and self._channel and self._child):
            return None
        order = {
            name: value
            for name, value in environment.items()
            if name in self._devices or self._environment.get(name) != value
        }
        link, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with link:
            try:
                with theirs:
                    socket.send_fds(
                        self._channel, [json.dumps(order).encode()], [theirs.fileno(), stdin, output, *report]
                    )
                link.settimeout(FORK_DEADLINE_S)
                pid = int(link.recv(32))
                link.send(b"!")
            except (OSError, ValueError):  # The zygote is dead or frozen.
                self._kill()
                return None
        return pid

    def close(self) -> bool:
        """Stop the zygote permanently. Returns whether it is gone."""
        self._due_s = None
        self._kill()
        return self._child is None or self._child.reap()

    def _start(self, now_s: float) -> None:
        self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel.setblocking(False)
        self._channel.send(self._imports)
        with theirs:
            self._child = ChildProcess(
                self._command, self._environment | self._devices, self._log, stdin=theirs.fileno()
            )
        self._due_s = now_s + IMPORT_DEADLINE_S

    def _await_imports(self, child: ChildProcess, now_s: float) -> None:
        assert self._channel is not None and self._due_s is not None
        try:
            answer = self._channel.recv(imported.MOST_BYTES)
        except OSError:
            answer = b""
        if answer == zygote.READY:
            self._ready = True
            self._on_change(child.pid, "ready", "")
        elif answer:
            self._imports = answer
            self._due_s = now_s
            self._kill()
            self._retired = child
        elif now_s >= self._due_s:
            self._give_up(child, f"its imports did not finish within {IMPORT_DEADLINE_S:g} s")

    def _ended(self, child: ChildProcess, now_s: float) -> None:
        status = child.exit_status()
        if child is self._retired:
            self._retired = None
        elif self.importing and status != -signal.SIGKILL:  # The same imports would fail again.
            self._give_up(child, "".join(child.last_lines(1)) or f"it exited with status {status}")
        elif self._due_s is not None:
            self._due_s = now_s + self._delay_s
            self._delay_s = min(2 * self._delay_s, _LONGEST_BACKOFF_S)
            self._on_change(child.pid, "lost", f"it exited with status {status}")
        self._kill()
        self._child = None

    def _give_up(self, child: ChildProcess, why: str) -> None:
        self.close()
        self._on_change(child.pid, "unusable", why)

    def _kill(self) -> None:
        if self._channel is not None:
            self._channel.close()
        if self._child is not None:
            self._child.signal(signal.SIGKILL)
        self._channel = None
        self._ready = False
