"""The settings of a Linux process (prctl(2)) that tie the ranks to their launcher."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal

_SET_PDEATHSIG = 1
_SET_NAME = 15
_SET_CHILD_SUBREAPER = 36
_SET_PTRACER = 0x59616D61
_ARGUMENTS = slice(45, 47)
"""Positions after the command name in /proc/PID/stat (proc(5): fields 48 and 49)."""


def adopt_orphans(on: bool) -> None:
    """Set whether this process becomes the parent of descendants whose own parent exits. Raises OSError."""
    _prctl(_SET_CHILD_SUBREAPER, int(on))


def die_with(parent_pid: int, number: int = signal.SIGKILL) -> bool:
    """Ask for a signal when the parent dies, however it dies. Returns False if ``parent_pid`` is not the parent any more."""
    _prctl(_SET_PDEATHSIG, number)
    return os.getppid() == parent_pid


def allow_tracing_by(pid: int) -> None:
    """Let ``pid`` and its descendants, such as py-spy, read this process although Yama's ``ptrace_scope`` is 1."""
    with contextlib.suppress(OSError):  # The kernel has no Yama.
        _prctl(_SET_PTRACER, pid)


def show_as(name: str, command: list[str]) -> None:
    """Like ``show_command``, and also set the name that ``top`` shows."""
    _prctl(_SET_NAME, name.encode())
    show_command(command)


def shown_command() -> list[str]:
    """Return the command that ``ps`` shows."""
    with open("/proc/self/cmdline", "rb") as file:
        return [os.fsdecode(word) for word in file.read().split(b"\0")[:-1]]


def show_command(command: list[str]) -> None:
    """Set the command that ``ps`` shows, truncated to the length of the current one."""
    with open("/proc/self/stat", "rb") as stat:
        start, end = map(int, stat.read().rpartition(b")")[2].split()[_ARGUMENTS])
    text = b"\0".join(map(os.fsencode, command))[: end - start - 1]
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)


def _prctl(option: int, value: int | bytes) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(option, value, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), f"prctl({option}) failed: {os.strerror(ctypes.get_errno())}")
