"""A child process that cannot outlive the launcher, and whose death is detected at once. Linux only.

A large process dies slowly: after SIGKILL, ``wait()`` returns in 0.2 s per GB, and its sockets close in 0.05 s per GB. But the
flag PF_EXITING appears in ``/proc/PID/stat`` after 0.1 ms at any size. So that flag is polled, and the exit status is read from
the same line.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from lighthouse.common.log_file import limit_of
from torchft_plus.core.launch.host.output import Output
from torchft_plus.core.process.pidfd import open_pidfd

PF_EXITING = 0x4
# positions after the command name in /proc/PID/stat (proc(5): fields 9 and 52)
_FLAGS = 6
_EXIT_CODE = 49
_THREADS = 17
_PENDING_SIGNALS = 28
_KILLED = (-signal.SIGKILL, 128 + signal.SIGKILL)
"""The exit statuses after SIGKILL: a process's own, and that of a shell around it."""

Fork = Callable[[Mapping[str, str], int, int], int | None]
"""See ``ZygoteProcess.fork``."""
_RELAY = ["/usr/bin/env"] if os.access("/usr/bin/env", os.X_OK) and "=" not in sys.executable else []
"""``Popen`` waits for the first exec. Unlike the interpreter, this program is not on shared storage."""
_owned: set[int] = set()
"""The pids whose exit status a ``ChildProcess`` has yet to take."""
_spared: set[int] = set()
"""The children that the caller of ``run_job`` had before the run."""
_THIS_THREAD = 0x20000000
"""``__WNOTHREAD`` of wait(2). Orphans go to the main thread, so the children of other threads are never among them."""


def parse_exiting(stat: bytes) -> int | None:
    """Return the exit status (negative for a signal) in a line of /proc/PID/stat, or None if the process is alive."""
    fields = stat.rpartition(b")")[2].split()
    if not int(fields[_FLAGS]) & PF_EXITING:
        return None
    code = int(fields[_EXIT_CODE])
    return -(code & 0x7F) if code & 0x7F else code >> 8


def _is_dying(stat: bytes) -> bool:
    """Return whether a line of /proc/PID/stat shows a process that has got SIGKILL, and still holds its memory."""
    fields = stat.rpartition(b")")[2].split()
    if fields[0] == b"Z" and int(fields[_THREADS]) <= 1:
        return False
    is_pending = int(fields[_PENDING_SIGNALS]) & (1 << (signal.SIGKILL - 1))
    return bool(is_pending) or parse_exiting(stat) == -signal.SIGKILL


def dying_with_parent(command: Sequence[str]) -> list[str]:
    """Wrap ``command`` so that it is killed when the thread that starts it ends for any reason."""
    wrapper = Path(__file__).with_name("exec_child.py")
    return [*_RELAY, sys.executable, "-I", "-S", str(wrapper), str(os.getpid()), *command]


def spare_children() -> None:
    """Make ``reap_orphans`` leave the present children alone, so that their owner still gets their exit status."""
    _spared.clear()
    _spared.update(_children())


def reap_orphans() -> None:
    """Reap the descendants that this process has adopted (``prctl.adopt_orphans``), such as a dead rank's data loaders."""
    with contextlib.suppress(ChildProcessError, ProcessLookupError):
        ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT | _THIS_THREAD)
        if ended is None:
            return
        for pid in {ended.si_pid, *_children()} - _owned - _spared:
            if os.getsid(pid) != os.getsid(0):  # No descendant of a ``ChildProcess`` is in this session.
                os.waitpid(pid, os.WNOHANG)


def _children() -> list[int]:
    """Return the children of this thread, if the kernel lists them."""
    try:
        return [int(pid) for pid in Path("/proc/thread-self/children").read_bytes().split()]
    except OSError:
        return []


class ChildProcess:
    """A running command in a session of its own.

    Args:
        command: program and arguments.
        env: the whole environment.
        log: the file to which its output is appended.
        stdin: the descriptor of its standard input. With None, the input is empty.
        fork: creates the process faster than ``command`` would, or returns None if it cannot.
    """

    def __init__(
        self,
        command: Sequence[str],
        env: Mapping[str, str],
        log: Path,
        stdin: int | None = None,
        fork: Fork | None = None,
    ) -> None:
        reading, writing = os.pipe()
        self.output = Output(reading, log, limit_of(env))
        self._popen: subprocess.Popen[bytes] | None = None
        with os.fdopen(writing, "wb"), open(os.devnull, "rb") as empty:
            stdin = empty.fileno() if stdin is None else stdin
            pid = None if fork is None else fork(env, stdin, writing)
            if pid is None:
                self._popen = subprocess.Popen(
                    dying_with_parent(command),
                    env=dict(env),
                    stdin=stdin,
                    stdout=writing,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
                pid = self._popen.pid
        self.pid = pid
        self.training_pid: int | None = None
        """The descendant that gets SIGTERM in this process's place, because a wrapper would not pass it on."""
        _owned.add(pid)
        self._status: int | None = None
        self._is_killed_by_us = False
        self.reaped = False
        """Whether the process is gone and has released all its resources."""
        self._stat = os.open(f"/proc/{pid}/stat", os.O_RDONLY | os.O_CLOEXEC)
        self.pidfd = open_pidfd(pid)

    @property
    def forked(self) -> bool:
        """Whether ``fork`` created the process."""
        return self._popen is None

    def exit_status(self) -> int | None:
        """Return the exit status (negative for a signal) as soon as the process is dying, else None. Never blocks."""
        if self._status is None:
            self._status = parse_exiting(os.pread(self._stat, 4096, 0))
        return self._status

    def was_killed_by_others(self) -> bool:
        """Return whether it has died of a SIGKILL that ``signal`` has not sent."""
        return self.exit_status() in _KILLED and not self._is_killed_by_us

    @property
    def is_killed(self) -> bool:
        """Whether ``signal`` has ended it with SIGKILL. It may yet be stuck in a driver."""
        return self._is_killed_by_us

    def has_dying_process(self) -> bool:
        """Return whether SIGKILL is ending this process or another in its session."""
        if self.reaped:
            return False
        for pid in filter(str.isdecimal, os.listdir("/proc")):
            with contextlib.suppress(OSError, IndexError):
                if os.getsid(int(pid)) == self.pid and _is_dying(Path(f"/proc/{pid}/stat").read_bytes()):
                    return True
        return False

    def reap(self) -> bool:
        """Return whether the process is gone. The rest of its session is killed before its id can be reused."""
        if self.reaped:
            return True
        if os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            return False
        self.signal(signal.SIGKILL)
        self._status = (
            self._popen.wait() if self._popen else os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        )
        self.reaped = True
        _owned.discard(self.pid)
        self.output.close()
        os.close(self._stat)
        os.close(self.pidfd)
        return True

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process and everything it started in its session.

        SIGTERM goes to the process alone: it needs its data loader's workers to finish its step.
        """
        if not self.reaped:
            if number == signal.SIGKILL and self.exit_status() is None:
                self._is_killed_by_us = True
            with contextlib.suppress(ProcessLookupError):
                if number == signal.SIGTERM:
                    os.kill(self.training_pid or self.pid, number)
                else:
                    os.killpg(self.pid, number)

    def last_lines(self, count: int = 5) -> list[str]:
        """Return the last lines of the process's output."""
        return self.output.last_lines(count)
