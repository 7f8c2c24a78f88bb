"""Keeps ``logging`` and printing off the vital threads, which prove that a process is alive or make its decisions.

The handlers belong to the user's script. Any of them may write to a file, or wait for the lock of a thread that does.
``QueueHandler`` would have to replace them, and would miss those added later, so ``Logger.callHandlers`` is wrapped instead.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import sys
import threading
from collections.abc import Callable, Generator
from typing import TextIO

from lighthouse.common.io_queue import IoQueue

logger = logging.getLogger(__name__)

_PACKAGES = ("lighthouse", "torchft_plus")
_RECORD_BYTES = 1024
_WRITER = "log writer"


class _Thread(threading.local):
    is_vital = False


class _Messages:
    """Queues messages, and reports those that found no room."""

    def __init__(self) -> None:
        self._io_queue = IoQueue(_WRITER)
        self._dropped = self._reported = 0

    def put(self, write: Callable[[], None], size_bytes: int) -> None:
        if self._io_queue.submit(functools.partial(self._write, write), size_bytes):
            self._io_queue.wait_briefly()
        else:
            self._dropped += 1

    def _write(self, write: Callable[[], None]) -> None:
        write()
        if count := self._dropped - self._reported:
            self._reported += count
            logger.warning("%d log messages were dropped, because the output was blocked", count)


_thread = _Thread()
_messages = _Messages()


@contextlib.contextmanager
def vital_thread() -> Generator[None]:
    """Queue all that the calling thread logs.

    From the first use on, our own records are also queued on every thread but the main one, since vital threads wait for those.
    """
    _wrap_handlers()
    was_vital = _thread.is_vital
    _thread.is_vital = True
    try:
        yield
    finally:
        _thread.is_vital = was_vital


def is_vital() -> bool:
    """Return whether the caller is within ``vital_thread``."""
    return _thread.is_vital


def say(text: str, stream: TextIO | None = None) -> None:
    """Print a line through the queue, by default to standard error. Never raises."""
    _messages.put(functools.partial(_print, text, stream or sys.stderr), len(text))


def _print(text: str, stream: TextIO) -> None:
    with contextlib.suppress(OSError, ValueError):
        print(f"{text}\n", end="", file=stream, flush=True)


def _is_queued(source: logging.Logger) -> bool:
    if _thread.is_vital:
        return True
    if source.name.partition(".")[0] not in _PACKAGES:
        return False
    thread = threading.current_thread()
    return thread is not threading.main_thread() and thread.name != _WRITER


@functools.cache
def _wrap_handlers() -> None:
    call_handlers = logging.Logger.callHandlers

    @functools.wraps(call_handlers)
    def call_or_queue(self: logging.Logger, record: logging.LogRecord) -> None:
        if not _is_queued(self):
            call_handlers(self, record)
            return
        # The arguments may change. A traceback is formatted later, because that reads source files.
        with contextlib.suppress(Exception):  # The handlers report a bad format.
            record.msg = record.getMessage()
            record.args = ()
        size_bytes = _RECORD_BYTES + sys.getsizeof(record.msg)
        _messages.put(functools.partial(call_handlers, self, record), size_bytes)

    logging.Logger.callHandlers = call_or_queue
