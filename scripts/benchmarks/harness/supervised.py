"""Runs a command until it exits or times out, and kills its leftover descendants (Linux)."""

from __future__ import annotations

import ctypes
import os
import signal
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from multiprocessing import connection
from pathlib import Path

from benchmarks.harness.children import Child, ChildFailed
from torchft_plus.core.process.pidfd import open_pidfd

PR_SET_CHILD_SUBREAPER = 36
INTERRUPT_S = 30.0
"""How long an interrupted command may clean up."""
SWEEP_S = 30.0
_POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class Ending:
    """How a command ended."""

    status: int
    seconds: float
    timed_out: bool
    left_behind: int
    """Descendants that outlived it and were killed."""


def run(name: str, command: Sequence[str], env: Mapping[str, str], log: Path, deadline_s: float) -> Ending:
    """Run ``command`` with its output in ``log``. At the deadline, interrupt it, then kill it if needed.

    Leftover descendants, in any session, are reparented to this process and killed, so that they cannot disturb the
    next measurement. This process must therefore start no other children meanwhile.

    Raises:
        ChildFailed: descendants cannot be killed.
    """
    _adopt_orphans()
    before = children_of(os.getpid())
    began = time.monotonic()
    log.unlink(missing_ok=True)
    child = Child(name, command, env, log)
    exited = open_pidfd(child.process.pid)
    try:
        # Not Popen.wait: a signal handler that raises there can leave its lock held, and the next wait then never ends.
        connection.wait([exited], deadline_s)
    finally:
        os.close(exited)
        timed_out = child.alive
        # As after Ctrl-C, it stops its children, and its traceback shows where it was.
        child.process.send_signal(signal.SIGINT)
        child.wait_or_kill(INTERRUPT_S)
        left_behind = _sweep(before)
    return Ending(child.process.returncode, time.monotonic() - began, timed_out, left_behind)


def _adopt_orphans() -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_CHILD_SUBREAPER) failed")


def _sweep(spared: set[int]) -> int:
    """Kill all but the given children, and their orphans in turn. Return the number killed."""
    killed: set[int] = set()
    end = time.monotonic() + SWEEP_S
    while children := children_of(os.getpid()) - spared:
        if time.monotonic() > end:
            raise ChildFailed(f"processes {sorted(children)} cannot be killed")
        for pid in children:
            os.kill(pid, signal.SIGKILL)  # our unreaped child, so the pid cannot be reused
            reaped, _ = os.waitpid(pid, os.WNOHANG)
            killed.add(pid)
            if reaped == 0:
                time.sleep(_POLL_S)  # it is exiting
    return len(killed)


def children_of(pid: int) -> set[int]:
    """The pids of a process's children, including zombies."""
    found: set[int] = set()
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            fields = (entry / "stat").read_text().rpartition(")")[2].split()
        except (FileNotFoundError, ProcessLookupError):  # it exited
            continue
        if int(fields[1]) == pid:
            found.add(int(entry.name))
    return found
