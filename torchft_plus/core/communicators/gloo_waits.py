"""Ends the waits that gloo forgets when a connection breaks.

gloo then wakes the threads whose messages have not begun, but not those whose message is in transit. They sleep until their
timeout, and keep their tensors and the whole group alive. torch has no call that wakes them, so we call the one that gloo
omits, ``UnboundBuffer::signalException``. Linux tells on which address each thread sleeps, and that address is in the buffer.

No offset in gloo's objects is assumed. All are measured on a buffer of our own, and memory is read through ``/proc``, where a
wrong address is an error instead of a crash. If anything is not as expected, no thread is woken.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import struct
import time
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch

_GLOO_OWN_TIMEOUT_S = 5
"""The wait for gloo's own timeout to end an aborted operation, if it is due that soon."""
_GLOO_CLOSE_S = 0.001
"""The wait for a message that nobody sends, after an abort."""
_UNUSED_TAG = 0x57A7F
_WORD = struct.Struct("P")
_TIMESPEC = struct.Struct("ll")
_MAX_OBJECT_WORDS = 128
_EXCEPTION_BYTES = 256
"""More than the size of a ``std::runtime_error``."""
_FUTEX_WAIT_BITSET_PRIVATE = 9 | 128
_FUTEX_CLOCK_REALTIME = 256


class Unsupported(Exception):
    """This system or this build of torch does not let us find the waits."""


def close_connections(group: Any) -> None:
    """Make gloo close all connections of a ``ProcessGroupGloo``. Afterwards it receives into no tensor, and sends from none.

    Shutting the sockets down is not enough for that, because gloo still reads the data that has already arrived.
    """
    # gloo closes them when any wait times out.
    with contextlib.suppress(RuntimeError):
        group.recv_anysource([torch.empty(1)], _UNUSED_TAG).wait(timedelta(seconds=_GLOO_CLOSE_S))


class ForgottenWaits:
    """The waits of one ``ProcessGroupGloo``, after ``close_connections``. Only one thread may end a group's waits.

    Raises:
        Unsupported: The waits cannot be found.
    """

    def __init__(self, group: Any) -> None:
        try:
            self._library = _library()
            self._layout = _measure(group, self._library)
            Path("/proc/thread-self/syscall").read_bytes()
        except (OSError, AttributeError, ValueError, RuntimeError) as error:
            raise Unsupported(str(error)) from error
        self._seen: set[_Sleep] = set()

    def end(self) -> None:
        """Fail each wait that the previous call has seen too.

        A buffer is freed as soon as its thread wakes. So we touch it only if nothing else can wake that thread: the
        connections are closed, the thread has not stirred, and its timeout is far away.
        """
        previous = self._seen
        self._seen = set()
        with contextlib.suppress(OSError):  # No descriptor is free. The next call tries again.
            for thread in os.listdir("/proc/self/task"):
                sleep = _long_sleep(thread)
                if sleep is None:
                    continue
                buffer = self._layout.buffer_around(sleep.address)
                if buffer is None:
                    continue
                self._seen.add(sleep)
                if sleep in previous and _long_sleep(thread) == sleep:
                    self._library.fail(buffer, b"Connection closed in the middle of a message")


@dataclass(frozen=True, slots=True)
class _Sleep:
    """One thread's wait for a condition variable."""

    thread: str
    address: int
    until: tuple[int, int]
    """The timeout, in seconds and nanoseconds. It tells one wait from the next."""


def _long_sleep(thread: str) -> _Sleep | None:
    """Return the thread's wait, if it sleeps on a futex and will not time out soon."""
    try:
        # The call's number is ignored. It depends on the architecture, and changes when a stopped process continues.
        arguments = Path(f"/proc/self/task/{thread}/syscall").read_text().split()[1:5]
        address, operation, _, timeout = (int(argument, 16) for argument in arguments)
    except (OSError, ValueError):  # The thread has ended, or is running.
        return None
    if operation & ~_FUTEX_CLOCK_REALTIME != _FUTEX_WAIT_BITSET_PRIVATE:
        return None
    timespec = _read(timeout, _TIMESPEC.size)
    if len(timespec) != _TIMESPEC.size:
        return None
    seconds, nanoseconds = _TIMESPEC.unpack(timespec)
    now_s = time.clock_gettime(
        time.CLOCK_REALTIME if operation & _FUTEX_CLOCK_REALTIME else time.CLOCK_MONOTONIC
    )
    if seconds - now_s < _GLOO_OWN_TIMEOUT_S:
        return None
    return _Sleep(thread, address, (seconds, nanoseconds))


@dataclass(frozen=True, slots=True)
class _Layout:
    """How to recognize an ``UnboundBuffer`` of one group. Positions are counted in words."""

    vtable: int
    context: int
    """The address of the group's ``tcp::Context``."""
    context_at: int
    self_at: int
    """Where a live buffer has a pointer to itself. Its condition variables come before that."""

    def buffer_around(self, address: int) -> int | None:
        """Return the address of the group's buffer that contains ``address``, or None."""
        aligned = address - address % _WORD.size
        for distance in range(self.self_at):
            start = aligned - distance * _WORD.size
            words = _words(start, self.self_at + 1)
            if len(words) <= self.self_at or words[0] != self.vtable:
                continue
            if words[self.context_at] == self.context and words[self.self_at] == start:
                return start
        return None


def _measure(group: Any, library: _Library) -> _Layout:
    """Post a receive that nobody answers, and find its buffer behind the Python object. Raises ValueError."""
    tensor = torch.empty(1)
    work = group.recv_anysource([tensor], _UNUSED_TAG)
    # pybind11 stores the address of the C++ object directly after Python's header.
    for native in _words(id(work) + object.__basicsize__, 1):
        for buffer in _words(native, _MAX_OBJECT_WORDS):
            words = _words(buffer, _MAX_OBJECT_WORDS)
            if words[:2] != [library.buffer_vtable, tensor.data_ptr()]:
                continue
            self_at = words.index(buffer)
            for position, word in enumerate(words[:self_at]):
                if _words(word, 1) == [library.context_vtable]:
                    return _Layout(library.buffer_vtable, word, position, self_at)
    raise ValueError("gloo's buffers have an unknown layout")


def _read(address: int, size: int) -> bytes:
    """Return this process's memory at ``address``, as far as it is mapped."""
    try:
        with open("/proc/self/mem", "rb", buffering=0) as memory:
            return os.pread(memory.fileno(), size, address)
    except (OSError, OverflowError):
        return b""


def _words(address: int, count: int) -> list[int]:
    data = _read(address, count * _WORD.size)
    return [word for (word,) in _WORD.iter_unpack(data[: len(data) - len(data) % _WORD.size])]


class _Library:
    """The symbols that we need from torch's library and from its C++ runtime. Raises OSError or AttributeError."""

    def __init__(self) -> None:
        self._torch = ctypes.CDLL("libtorch_cpu.so", mode=os.RTLD_NOLOAD)
        # An object points behind the first two words of its class's table.
        self.buffer_vtable = self._address("_ZTVN4gloo9transport3tcp13UnboundBufferE") + 2 * _WORD.size
        self.context_vtable = self._address("_ZTVN4gloo9transport3tcp7ContextE") + 2 * _WORD.size
        self._signal_exception = self._function(
            "_ZN4gloo9transport3tcp13UnboundBuffer15signalExceptionENSt15__exception_ptr13exception_ptrE", 2
        )
        self._allocate_exception = self._function("__cxa_allocate_exception", 1)
        self._init_exception = self._function("__cxa_init_primary_exception", 3)
        self._error_type = self._address("_ZTISt13runtime_error")
        self._construct_error = self._function("_ZNSt13runtime_errorC1EPKc", 2)
        self._error_destructor = self._address("_ZNSt13runtime_errorD1Ev")
        self._construct_pointer = self._function("_ZNSt15__exception_ptr13exception_ptrC1EPv", 2)
        self._destroy_pointer = self._function("_ZNSt15__exception_ptr13exception_ptrD1Ev", 1)

    def fail(self, buffer: int, message: bytes) -> None:
        """Run ``buffer->signalException(std::make_exception_ptr(std::runtime_error(message)))``.

        gloo's ``abortWaitRecv`` would be simpler, but the collective could then succeed with half of its data.
        """
        error = self._allocate_exception(_EXCEPTION_BYTES)
        self._init_exception(error, self._error_type, self._error_destructor)
        self._construct_error(error, message)
        pointer = ctypes.byref(ctypes.c_void_p())
        self._construct_pointer(pointer, error)
        self._signal_exception(buffer, pointer)
        self._destroy_pointer(pointer)

    def _address(self, symbol: str) -> int:
        return ctypes.cast(self._torch[symbol], ctypes.c_void_p).value or 0

    def _function(self, symbol: str, arguments: int) -> Any:
        return ctypes.CFUNCTYPE(ctypes.c_void_p, *[ctypes.c_void_p] * arguments)(self._address(symbol))


_library = functools.cache(_Library)
