"""A rank's side of collecting stacks (docs/reference/fault-detection.md). Nothing here imports torch.

A thread waits on a socket to the host's agent, and answers each request with a line of JSON. That needs the GIL. If there is
no answer, the agent sends ``SIGNAL`` to this thread alone, and faulthandler writes the stacks to the same socket. The signal
is not the first choice, because faulthandler can crash a process whose threads are running. It is not sent to the whole
process, because it would interrupt a system call of the training thread.
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import logging
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from lighthouse.common.events import EventLog
from lighthouse.history.stack_text import describe, event_fields
from lighthouse.history.stacks import PYTHON, RUNNING, RankName, Stack, StackActivity, frame_of, stack_of
from torchft_plus.core.process import flight_recorder

logger = logging.getLogger(__name__)

_STACKS_LINK_S = 1.0
"""The wait for a rank's connection to its agent for stacks."""
VARIABLE = "TORCHFT_PLUS_STACKS"
"""Set by the launcher: the name of the agent's socket in the abstract namespace."""
SIGNAL = getattr(signal, "SIGRTMAX", 3) - 3
"""A real-time signal, which neither schedulers nor training scripts use. Only Linux has one, and a launcher."""

Threads = Mapping[int, Sequence[tuple[str, int, str]]]
"""The file, line and function of each frame, outermost first, by ``threading.get_ident``."""


@dataclass(slots=True)
class _Rank:
    """The rank of this process's newest Manager."""

    replica_id: str = ""
    rank: int = 0
    training_thread: int = 0
    serving_pid: int = 0
    """The process that has connected to the agent. A fork inherits this object, but not the thread."""


_own = _Rank()


def serve(replica_id: str, rank: int) -> None:
    """Answer the agent's requests for as long as the process lives, if there is an agent. Call on the training thread."""
    _own.replica_id = replica_id
    _own.rank = rank
    _own.training_thread = threading.get_ident()
    name = os.environ.get(VARIABLE)
    if name and _own.serving_pid != os.getpid():
        link = socket.socket(socket.AF_UNIX)
        try:
            link.settimeout(_STACKS_LINK_S)
            link.connect(f"\0{name}")
            link.settimeout(None)
        except OSError as error:
            link.close()
            logger.info("the launcher cannot read this rank's stacks: %s", error)
            return
        _own.serving_pid = os.getpid()
        threading.Thread(target=_answer, args=(link,), name="stacks", daemon=True).start()


def report_overdue(events: EventLog, step: int) -> None:
    """Log where the training thread is, unless a launcher collects the stacks. ``step`` is the last committed one."""
    if _own.serving_pid == os.getpid():
        return
    threads = _threads()
    reason = f"step {step + 1} is overdue"
    name = RankName(_own.replica_id, _own.rank, socket.gethostname())
    stack = stack_from(name, threads, _own.training_thread, package_homes(), RUNNING)
    training = {_own.training_thread: threads.get(_own.training_thread, ())}
    others = "".join(f"\nanother thread is at {frame}" for frame in stack.threads)
    logger.warning(
        "%s: %s\n%s%s", reason, describe(stack), traceback_text(training, _own.training_thread), others
    )
    folder = flight_recorder.dump(_own.replica_id, _own.rank)
    if stack.doing is not StackActivity.WAITING:
        events.emit("stacks", **event_fields([stack], "overdue", step, reason), flight_recorder=folder)


def all_threads_text() -> str:
    """Format the stacks of the other threads. faulthandler would hold the GIL for as long as its output blocks."""
    return traceback_text(_threads(), _own.training_thread)


def package_homes() -> dict[str, str]:
    """Return the folders of the libraries that need not be in site-packages."""
    names = ("torchft_plus", "lighthouse", "torch", "torchtitan")
    files = {name: getattr(sys.modules.get(name), "__file__", None) for name in names}
    return {name: os.path.dirname(file) for name, file in (files | {PYTHON: os.__file__}).items() if file}


def stack_from(
    name: RankName, threads: Threads, training: int, homes: Mapping[str, str], state: str
) -> Stack:
    """Return the stack of a rank with these threads."""
    frames = {ident: [frame_of(*frame, homes) for frame in thread] for ident, thread in threads.items()}
    return stack_of(name, frames.pop(training, []), frames.values(), state)


def traceback_text(threads: Threads, training: int) -> str:
    """Format all threads as Python formats a traceback, the training thread first."""
    lines: list[str] = []
    for ident in sorted(threads, key=lambda ident: ident != training):
        lines.append(
            f"{'Training thread' if ident == training else 'Thread'} {ident:#x} (most recent call last):"
        )
        lines += [f'  File "{file}", line {line}, in {function}' for file, line, function in threads[ident]]
    return "\n".join(lines)


def _threads() -> Threads:
    """Read the other threads' frames, but not their source files, which may be on storage that has stalled."""
    frames = sys._current_frames()  # pyright: ignore[reportPrivateUsage]
    del frames[threading.get_ident()]
    return {
        ident: [
            (caller.f_code.co_filename, line or 0, caller.f_code.co_name)
            for caller, line in traceback.walk_stack(frame)
        ][::-1]
        for ident, frame in frames.items()
    }


def _answer(link: socket.socket) -> None:
    def send(**fields: object) -> None:
        fields |= {"training": _own.training_thread, "homes": package_homes()}
        link.sendall(b"\n" + json.dumps(fields).encode() + b"\n", socket.MSG_NOSIGNAL)

    is_free = signal.getsignal(SIGNAL) == signal.SIG_DFL
    if is_free:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [SIGNAL])
        faulthandler.register(SIGNAL, link.fileno(), all_threads=True)
    with link, link.makefile("rb") as requests:
        with contextlib.suppress(OSError):
            send(signal_thread=threading.get_native_id() if is_free else 0)
            for request in requests:
                threads = _threads()
                folder = flight_recorder.dump(_own.replica_id, _own.rank)
                send(request=request.decode().strip(), threads=threads, flight_recorder=folder)
        if is_free:
            faulthandler.unregister(SIGNAL)
