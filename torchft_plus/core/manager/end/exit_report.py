"""Logs the event ``crashed`` when a training process ends with a traceback or a non-zero status.

A script often leaves the quorum gracefully before it fails, for example by ``finally: manager.shutdown()``. Only the end of
the process shows that, and without a launcher no other process observes it.

Python does not tell exit handlers the exit status, so ``sys.exit`` is wrapped. That happens on import, because
``sys.exit(main())`` looks the function up before a Manager exists. Until one does, the wrapper changes nothing. Our
launcher sees the status itself, so its ranks keep Python's own ``sys.exit``.
"""

from __future__ import annotations

import dis
import functools
import inspect
import logging
import multiprocessing
import os
import signal
import sys
import threading
from types import FrameType
from typing import Any, NoReturn

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, tell_events_of
from lighthouse.common import wire
from lighthouse.common.messages import Process
from torchft_plus.core.manager.end import process_end
from torchft_plus.core.manager.rank_events import RankEvents
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process import deadlines, succession

logger = logging.getLogger(__name__)


class _Reporter:
    """Reports for the newest Manager of this process."""

    def __init__(self) -> None:
        self.settings: Settings | None = None
        """None before ``watch``, and after the report, so that only one is sent."""
        self.pid = 0
        """The process that has called ``watch``. In its forked children, ``sys.exit`` behaves as Python's own."""
        self.exit_code: object = None
        """The argument of the ``sys.exit`` that ends the process, with 0 for None."""
        self.script: FrameType | None = None
        """The outermost frame of the main thread."""

    def end(self, reason: str | None) -> None:
        """See ``process_end.Ending``."""
        error = process_end.unhandled_exception()
        code = self.exit_code
        if error is not None and reason is not None:
            self._report(_status_after(error), reason)
        elif isinstance(code, int):
            self._report(code % 256, f"sys.exit({code})")
        elif code is not None:
            self._report(1, str(code)[:500])

    def _report(self, status: int, reason: str) -> None:
        settings = self.settings
        if settings is None or not status:
            return
        self.settings = None
        emit_after_shutdown(settings, "crashed", status=status, reason=reason)


def emit_after_shutdown(settings: Settings, kind: str, **fields: Any) -> None:
    """Append an event to this rank's log and send it to the Lighthouse, without a Manager."""
    if succession.overlaps():
        return
    name = f"{settings.replica_id}.{settings.group_rank}"
    lines = list[bytes]()
    events = RankEvents.from_environment(name, name)
    events.share = lines.append
    events.emit(kind, **fields)
    events.close()
    # Without a launcher, only the leader knows the incarnation under which the Lighthouse knows the group.
    incarnation = settings.incarnation if settings.group_rank == 0 else ""
    process = Process(settings.replica_id, incarnation)
    batch = wire.Events(0, ((settings.group_rank, lines[0]),))
    try:
        tell_events_of(
            process,
            settings.lighthouse_address,
            settings.job_id,
            batch,
            timeout_s=deadlines.LAST_EVENTS_S,
            security=settings.security,
        )
    except (LighthouseUnreachable, LighthouseRefused, ValueError) as error:
        logger.debug("could not send the event %r to the Lighthouse: %s", kind, error)


_reporter = _Reporter()


def watch(settings: Settings) -> None:
    """Report for this rank if the process fails, before or after ``Manager.shutdown``."""
    _reporter.settings = settings
    _reporter.pid = os.getpid()
    process_end.end_with_process(_reporter)
    frame = inspect.currentframe() if threading.current_thread() is threading.main_thread() else None
    while frame is not None:
        _reporter.script = frame
        frame = frame.f_back


def _status_after(error: BaseException) -> int:
    if isinstance(error, KeyboardInterrupt):
        return 128 + signal.SIGINT
    return process_end.status_after(error)


class _Exit(SystemExit):
    """Notices that it was not caught: the interpreter, or multiprocessing in a child, then reads ``code``."""

    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        frame = inspect.currentframe() if name == "code" else None
        if frame is not None:
            reader = frame.f_back
            if reader is None or reader.f_globals.get("__name__") == "multiprocessing.process":
                _reporter.exit_code = 0 if value is None else value
        return value


_python_exit = sys.exit


@functools.wraps(_python_exit)
def _exit(status: Any = None, /) -> NoReturn:
    if _reporter.pid == os.getpid() and threading.current_thread() is threading.main_thread():
        raise _Exit(status)
    _python_exit(status)


def exit_code() -> object:
    """Return the argument of a ``sys.exit`` with an error that is ending this process, if that was noticed."""
    return _reporter.exit_code


def has_succeeded() -> bool:
    """Return whether this process is certain to exit with status 0. Call from an ``Ending``.

    ``raise SystemExit(1)`` leaves no trace, so the script must have called ``sys.exit`` or have run to its end.
    """
    if multiprocessing.parent_process() is not None:
        return False  # The script continues in the parent.
    if _reporter.exit_code is not None:
        return _reporter.exit_code == 0
    script = _reporter.script
    if script is None:
        return False
    last_instruction = dis.opname[script.f_code.co_code[script.f_lasti]]
    return last_instruction.startswith("RETURN_")


if not os.environ.get("TORCHFT_PLUS_LAUNCHED"):
    sys.exit = _exit
