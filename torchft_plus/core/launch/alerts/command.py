"""Runs ``launch.alert_command``. Each call has a thread of its own, and none raises an error."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import select
import signal
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from functools import partial
from types import FrameType
from typing import IO

from lighthouse.common.background_calls import start_reading
from lighthouse.common.security import without_security
from torchft_plus.core.config import RunFile, secret_arguments
from torchft_plus.core.launch.alerts import messages
from torchft_plus.core.launch.alerts.conditions import Alert
from torchft_plus.core.launch.host.process import dying_with_parent
from torchft_plus.core.launch.host.rank_environment import with_own_python
from torchft_plus.core.launch.run_paths import alert_command_of

logger = logging.getLogger(__name__)

NEXT_LAUNCH_VARIABLE = "TORCHFT_PLUS_NEXT_LAUNCH"
"""Tells a launcher what its caller does when it has ended: one of the three values below."""
BY_PARENT = "parent"
"""The batch job decides, and sends the alert of the end."""
AFTER_STATUS_75 = "after-75"
NEVER = "never"

COMMAND_S = 30.0
"""The wait for one call of the command. Then it is killed, with all that it has started."""
_KILLED_S = 2.0
"""The wait for a killed command to be gone."""
_POLL_S = 0.05
_KEPT_BYTES = 4096


class AlertCommand:
    """The command of one run. Without ``launch.alert_command`` it does nothing.

    Args:
        run: the run file, whose paths need not be expanded.
        environment: that of the launcher.
    """

    def __init__(self, run: RunFile, environment: Mapping[str, str]) -> None:
        self._name = run.name
        self._words = alert_command_of(run, environment)
        self._environment = without_security(environment) | run.launch.env
        self._environment.pop(secret_arguments.VARIABLE, None)
        of_run = [value for table in (run.launch, *run.launch.workers) for value in table.env.values()]
        urls = [word for word in self._words if "://" in word]
        self._secrets = messages.secrets_in(environment, [*of_run, *urls])
        self._threads: list[threading.Thread] = []
        self._is_cancelled = False
        self._has_failed = False
        self.folder = ""
        """The run folder, once it is known."""
        self.is_handed_over = False
        """Whether the run continues under another launcher, which will report its end."""

    @property
    def is_set(self) -> bool:
        """Whether the run file names a command."""
        return bool(self._words)

    def send(self, alert: Alert) -> None:
        """Start the command, and return at once."""
        if not self.is_set:
            return
        content = messages.payload(alert, self._name, self.folder, time.time(), self._secrets)
        data = f"{json.dumps(content)}\n".encode()
        thread = threading.Thread(target=self._deliver, args=(data,), name="alert command", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            self._report(f"cannot be started: {error}")
        else:
            self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]

    def finish(self, limit_s: float = COMMAND_S) -> None:
        """Wait for the running calls, and kill them after ``limit_s`` or at Ctrl-C. Call on the main thread.

        A stop signal reaches the caller's own handler. It does not end the process, which would replace the run's exit status.
        """
        if not self._threads:
            return

        def on_signal(number: int, frame: FrameType | None) -> None:
            handler = previous[number]
            if number == signal.SIGINT:
                self._is_cancelled = True
            elif callable(handler):
                handler(number, frame)

        numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP)
        previous = {int(number): signal.getsignal(number) for number in numbers}
        try:
            for number in numbers:
                signal.signal(number, on_signal)
            end_s = time.monotonic() + limit_s
            while self._is_running() and not self._is_cancelled and time.monotonic() < end_s:
                time.sleep(_POLL_S)
            self._is_cancelled = True
            for thread in self._threads:
                thread.join(2 * _KILLED_S)
        finally:
            self._is_cancelled = False
            for number, handler in previous.items():
                signal.signal(number, handler)

    def _is_running(self) -> bool:
        return any(thread.is_alive() for thread in self._threads)

    def _deliver(self, data: bytes) -> None:
        try:
            problem = self._call(with_own_python(self._words), data)
        except (OSError, ValueError, RuntimeError, subprocess.SubprocessError) as error:
            problem = f"cannot be run: {error}"
        if problem:
            self._report(problem)

    def _call(self, words: Sequence[str], data: bytes) -> str:
        """Run the command, and return what has gone wrong, if anything."""
        child = subprocess.Popen(
            dying_with_parent(words),
            env=self._environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        assert child.stdin is not None and child.stdout is not None
        with child.stdout:
            try:
                start_reading(partial(_write, child.stdin, data))  # The command may never read it.
                output = self._await_end(child.pid, child.stdout.fileno())
                has_exited = _has_exited(child.pid)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)  # It is not reaped yet, so its ID is still its own.
                status = child.wait(_KILLED_S)
        if not has_exited:
            return "has not ended in time, and was killed"
        if not status:
            return ""
        last_line = "".join(output.decode(errors="replace").strip().splitlines()[-1:])
        return f"has exited with status {status}" + f": {last_line}" * bool(last_line)

    def _await_end(self, pid: int, pipe: int) -> bytes:
        """Return the end of the output. A program such as ``mail`` may leave its work to a child, which holds the pipe."""
        end_s = time.monotonic() + COMMAND_S
        poller = select.poll()
        poller.register(pipe, select.POLLIN)
        output = b""
        is_open = True
        while (is_open or not _has_exited(pid)) and not self._is_cancelled and time.monotonic() < end_s:
            if poller.poll(1000 * _POLL_S):
                chunk = os.read(pipe, 1 << 16)
                output = (output + chunk)[-_KEPT_BYTES:]
                if not chunk:
                    is_open = False
                    poller.unregister(pipe)
        return output

    def _report(self, problem: str) -> None:
        if not self._has_failed:
            self._has_failed = True
            text = messages.without_secrets(problem, self._secrets).removesuffix(".")
            logger.warning("launch.alert_command %s. Its further failures are not shown.", text)


def _write(pipe: IO[bytes], data: bytes) -> None:
    with pipe:
        pipe.write(data)


def _has_exited(pid: int) -> bool:
    return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
