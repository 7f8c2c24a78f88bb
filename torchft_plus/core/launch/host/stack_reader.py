"""Reads the Python stacks of this host's ranks, and of no other process. ``process.own_stacks`` is the other side.

A rank that runs Python or waits is read by a thread of its own, and one that holds the GIL by faulthandler, on the signal
``SIGRTMAX-3``. A rank that is stopped or has no Manager yet is read by py-spy.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import re
import select
import shutil
import socket
import struct
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from lighthouse.common.events import EventLog
from lighthouse.history.stacks import HOLDS_GIL, RUNNING, STOPPED, UNREAD, RankName, Stack, merge, printable
from torchft_plus.core.launch.host.process import ChildProcess, parse_exiting
from torchft_plus.core.launch.host.stack_formats import parse_faulthandler, parse_py_spy
from torchft_plus.core.process.own_stacks import SIGNAL, Threads, package_homes, stack_from, traceback_text

ANSWER_S = 1.0
"""A rank that has not answered within this time is taken to hold the GIL."""
_DUMP_S = ANSWER_S
_PY_SPY_S = 2.5
"""The wait for py-spy."""
_DUMP_PAUSE_S = 0.2


@dataclass(slots=True)
class _Link:
    """The connection of a process that has a Manager. It is a rank, or was started by a rank's wrapper script."""

    socket: socket.socket
    pid: int
    lock: threading.Lock = field(default_factory=threading.Lock)
    """Held while a thread uses the socket or the fields below."""
    said: dict[str, Any] = field(default_factory=dict[str, Any])
    """The newest value of each field in the process's messages."""
    text: str = ""
    """What faulthandler has written since the last request."""
    rest: bytes = b""

    def receive(self, timeout_s: float) -> bool:
        """Read what has arrived. Return False if nothing does within the timeout."""
        poller = select.poll()
        poller.register(self.socket, select.POLLIN)
        if not poller.poll(max(0.0, 1000 * timeout_s)) or not (data := self.socket.recv(1 << 20)):
            return False
        *lines, self.rest = (self.rest + data).split(b"\n")
        for line in lines:
            try:
                self.said |= json.loads(line)
            except (TypeError, ValueError):
                self.text += line.decode(errors="replace") + "\n"
        return True


class StackReader:
    """Accepts the ranks' connections, and reads their stacks on request.

    Args:
        events: the log that receives the answers.
    """

    def __init__(self, events: EventLog) -> None:
        self.address = f"torchft-plus-stacks-{uuid.uuid4().hex}"
        """The value of ``own_stacks.VARIABLE`` for this host's ranks."""
        self._events = events
        self._listener: socket.socket | None = None
        self._links: dict[int, _Link] = {}
        """By session, whose id is the rank's pid."""
        self._readings: list[tuple[threading.Thread, float, Collection[ChildProcess]]] = []
        """Each with the time after which it no longer delays a signal, since the logs' storage may have stalled."""

    def open(self) -> None:
        """Start listening."""
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.setblocking(False)
        self._listener.bind(f"\0{self.address}")
        self._listener.listen(socket.SOMAXCONN)

    def poll(self, ranks: Collection[int]) -> None:
        """Keep connections only to processes in the sessions of ``ranks``, the pids that are not reaped. Never blocks."""
        for session in self._links.keys() - ranks:
            self._links.pop(session).socket.close()
        with contextlib.suppress(OSError):
            while self._listener is not None:
                connection = self._listener.accept()[0]
                pid = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
                if (session := _session_of(pid)) not in ranks:
                    connection.close()
                    continue
                connection.setblocking(False)
                if session in self._links:
                    self._links[session].socket.close()
                self._links[session] = _Link(connection, pid)

    def pid_with_manager(self, rank: int) -> int | None:
        """Return the living process in the session ``rank`` that has a Manager, if there is one."""
        link = self._links.get(rank)
        return link.pid if link is not None and _session_of(link.pid) == rank else None

    def start(self, request: str, host: str, ranks: Mapping[RankName, ChildProcess]) -> None:
        """Read the stacks on other threads, append them to the ranks' logs, and emit ``host_stacks``."""
        work = [(name, child, self._links.get(child.pid)) for name, child in ranks.items()]

        def run() -> None:
            with ThreadPoolExecutor(max(1, len(work))) as pool:
                results = [
                    future.result() for future in [pool.submit(_read, *arguments) for arguments in work]
                ]
            # A rank that has exited meanwhile does not hang.
            results = [
                result
                for result in results
                if result[0].frames or not _has_exited(ranks[result[0].ranks[0]].pid)
            ]
            self._events.emit(
                "host_stacks",
                id=request,
                host=host,
                stacks=[stack.as_json() for stack in merge(stack for stack, _ in results)],
                flight_recorder=max((folder for _, folder in results), default=""),
            )

        thread = threading.Thread(target=run, name="stack reader", daemon=True)
        self._readings.append((thread, time.monotonic() + ANSWER_S + _DUMP_S + _PY_SPY_S, ranks.values()))
        thread.start()

    def is_reading(self, children: Collection[ChildProcess]) -> bool:
        """Return whether the stacks of any of these are being read. That takes a few seconds at most."""
        self._readings = [
            reading for reading in self._readings if reading[0].is_alive() and time.monotonic() < reading[1]
        ]
        return any(child in read for _, _, read in self._readings for child in children)

    def close(self) -> None:
        """Close all sockets."""
        if self._listener is not None:
            self._listener.close()
        self._listener = None
        self._readings = []
        self.poll(())


def _read(name: RankName, child: ChildProcess, link: _Link | None) -> tuple[Stack, str]:
    """Return a rank's stack, and the folder of its flight recorder's dump."""
    pid = child.pid if link is None else link.pid
    state = STOPPED if _status(pid, "State").lower() == "t" else UNREAD
    threads: Threads = {}
    said: dict[str, Any] = {}
    if link is not None:
        with link.lock, contextlib.suppress(OSError, ValueError):
            while link.receive(0):
                pass
            said = dict(link.said)
            if state != STOPPED:
                threads, state = _ask(link)
                said = dict(link.said)
    training = said.get("training", 0)
    if not threads:
        if state == STOPPED:
            why = ""
        elif link is None:
            why = "it has no Manager yet; "
        else:
            why = "it does not answer; "
        try:
            threads, main = _spy(pid, child)
        except ValueError as error:
            return Stack((name,), state=state, note=printable(f"{why}{error}")), ""
        training = training or main
        state = RUNNING if state == UNREAD else state
    stack = stack_from(name, threads, training, said.get("homes") or package_homes(), state)
    child.output.add(f"--- stacks at {time.strftime('%F %T')}\n{traceback_text(threads, training)}\n---\n")
    if not stack.frames:
        stack = replace(stack, note="its training thread has ended")
    return stack, said.get("flight_recorder", "") if state == RUNNING else ""


def _ask(link: _Link) -> tuple[Threads, str]:
    """Ask the rank's thread, and then faulthandler. Return the threads and the rank's state."""
    request = uuid.uuid4().hex
    link.text = ""
    link.socket.send(f"{request}\n".encode(), socket.MSG_NOSIGNAL)
    end_s = time.monotonic() + ANSWER_S
    while link.said.get("request") != request and link.receive(end_s - time.monotonic()):
        pass
    if link.said.get("request") != request and _signal(link.pid, link.said.get("signal_thread", 0)):
        end_s = time.monotonic() + _DUMP_S
        while (left_s := end_s - time.monotonic()) > 0 and link.receive(
            _DUMP_PAUSE_S if link.text else left_s
        ):
            pass
    if link.said.get("request") == request:
        return {int(ident): frames for ident, frames in link.said.pop("threads").items()}, RUNNING
    threads = parse_faulthandler(link.text)
    return threads, HOLDS_GIL if threads else UNREAD


def _signal(pid: int, thread: int) -> bool:
    """Send the signal to one thread, unless the handler is gone, as in a Python that is exiting. It would then be fatal."""
    is_handled = int(_status(pid, "SigCgt") or "0", 16) >> (SIGNAL - 1) & 1
    tgkill = getattr(ctypes.CDLL(None), "tgkill", None)
    return bool(thread and is_handled and tgkill and tgkill(pid, thread, SIGNAL) == 0)


def _spy(pid: int, child: ChildProcess) -> tuple[Threads, int]:
    """Read the stacks from the process's memory, without pausing it. Raises ValueError with the reason."""
    program = shutil.which("py-spy") or shutil.which("py-spy", path=os.path.dirname(sys.executable))
    if program is None:
        raise ValueError("install py-spy to see its stack")
    if child.reaped or _session_of(pid) != child.pid:
        raise ValueError("it has exited")
    command = [program, "dump", "--nonblocking", "--json", "--pid", str(pid)]
    try:
        done = subprocess.run(command, capture_output=True, timeout=_PY_SPY_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ValueError(f"py-spy failed: {type(error).__name__}") from error
    if not done.stdout:
        reason = done.stderr.decode(errors="replace").strip().partition("\n")[0]
        raise ValueError(f"py-spy failed: {reason[:200]}")
    return parse_py_spy(done.stdout.decode(errors="replace"))


def _has_exited(pid: int) -> bool:
    try:
        return parse_exiting(Path(f"/proc/{pid}/stat").read_bytes()) is not None
    except OSError:
        return True


def _session_of(pid: int) -> int:
    try:
        return os.getsid(pid) if pid else 0
    except OSError:
        return 0


def _status(pid: int, name: str) -> str:
    """Return the first word of a field of /proc/PID/status, or nothing if the process is gone."""
    with contextlib.suppress(OSError):
        if found := re.search(
            rf"^{name}:\s*(\S+)", Path(f"/proc/{pid}/status").read_text(errors="replace"), re.M
        ):
            return found[1]
    return ""
