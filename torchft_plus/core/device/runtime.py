"""Bindings for the few CUDA or HIP runtime calls that we cannot make through torch.

torch holds the GIL in ``Event.query``, which may wait for the context's lock, and thus for a dead peer's kernel. Its streams
come from a pool of 32, so ours would eventually be one of FSDP's. It cannot set a thread's capture mode.
"""

from __future__ import annotations

import ctypes
import functools
import os
from ctypes import POINTER, byref, c_char_p, c_int, c_size_t, c_uint, c_void_p
from typing import Any, Literal

import torch

SIGNATURES: dict[str, tuple[Any, ...]] = {
    "SetDevice": (c_int,),
    "ThreadExchangeStreamCaptureMode": (POINTER(c_int),),
    "DeviceGetStreamPriorityRange": (POINTER(c_int), POINTER(c_int)),
    "StreamCreateWithPriority": (POINTER(c_void_p), c_uint, c_int),
    "StreamDestroy": (c_void_p,),
    "StreamWaitEvent": (c_void_p, c_void_p, c_uint),
    "StreamIsCapturing": (c_void_p, POINTER(c_int)),
    "EventCreateWithFlags": (POINTER(c_void_p), c_uint),
    "EventRecord": (c_void_p, c_void_p),
    "EventSynchronize": (c_void_p,),
    "EventQuery": (c_void_p,),
    "MemGetInfo": (POINTER(c_size_t), POINTER(c_size_t)),
    "GetErrorString": (c_int,),
}
"""Function names without their prefix. They and the constants below match cuda_runtime_api.h and hip_runtime_api.h."""

STREAM_NON_BLOCKING = 1
EVENT_BLOCKING_SYNC = 1
EVENT_DISABLE_TIMING = 2
CAPTURE_RELAXED = 2
NOT_READY = 600
Priority = Literal["low", "normal", "high"]


class DeviceError(RuntimeError):
    """A runtime call failed. The calls in this module fail only when the device context has a sticky error."""


def is_rocm() -> bool:
    """Return True in a ROCm build of torch, whose devices are still called "cuda"."""
    return getattr(torch.version, "hip", None) is not None


def torch_library() -> ctypes.CDLL:
    """Return torch's GPU library. Symbols looked up in it resolve to the same runtime and NCCL that torch uses.

    Raises:
        OSError: This is a CPU build of torch.
    """
    return ctypes.CDLL("libtorch_hip.so" if is_rocm() else "libtorch_cuda.so", os.RTLD_NOLOAD)


class Runtime:
    """Streams and events as plain handles. Every call releases the GIL, and raises ``DeviceError`` on failure.

    Args:
        library: Exports the functions, directly or through its dependencies.
        prefix: "cuda" or "hip".
    """

    def __init__(self, library: ctypes.CDLL, prefix: str) -> None:
        self._prefix = prefix
        self._functions: dict[str, Any] = {name: library[prefix + name] for name in SIGNATURES}
        for name, function in self._functions.items():
            function.argtypes = SIGNATURES[name]
        self._functions["GetErrorString"].restype = c_char_p

    def enter_thread(self, device_index: int) -> None:
        """Bind this thread to a device, in a mode that does not invalidate another thread's graph capture."""
        self._call("SetDevice", device_index)
        self._call("ThreadExchangeStreamCaptureMode", byref(c_int(CAPTURE_RELAXED)))

    def create_stream(self, priority: Priority = "normal") -> int:
        """Create a stream on this thread's device, and return its handle.

        The stream does not synchronize with the default stream.
        """
        stream = c_void_p()
        least = c_int()
        greatest = c_int()
        self._call("DeviceGetStreamPriorityRange", byref(least), byref(greatest))
        level = {"low": least.value, "normal": 0, "high": greatest.value}[priority]
        self._call("StreamCreateWithPriority", byref(stream), STREAM_NON_BLOCKING, level)
        return stream.value or 0

    def destroy_stream(self, stream: int) -> None:
        """Free the stream once its work is done."""
        self._call("StreamDestroy", stream)

    def is_capturing(self, stream: int) -> bool:
        """Return True while the stream is being captured into a graph."""
        status = c_int()
        self._call("StreamIsCapturing", stream, byref(status))
        return bool(status.value)

    def create_event(self) -> int:
        """Create an event on this thread's device. Threads that wait for it sleep instead of spinning."""
        event = c_void_p()
        # HIP sleeps only if blocking sync is the event's only flag (hip_event.cpp).
        flags = EVENT_BLOCKING_SYNC | (0 if self._prefix == "hip" else EVENT_DISABLE_TIMING)
        self._call("EventCreateWithFlags", byref(event), flags)
        return event.value or 0

    def record(self, event: int, stream: int) -> None:
        """Record the event, so that it completes after the work now queued on ``stream``."""
        self._call("EventRecord", event, stream)

    def follow(self, stream: int, event: int) -> None:
        """Make future work on ``stream`` wait for the event's current recording."""
        self._call("StreamWaitEvent", stream, event, 0)

    def synchronize(self, event: int) -> None:
        """Block until the event has completed."""
        self._call("EventSynchronize", event)

    def has_passed(self, event: int) -> bool:
        """Return True if the event has completed."""
        return self._call("EventQuery", event) != NOT_READY

    def memory(self) -> tuple[int, int]:
        """Return the free and the total bytes of this thread's device. This waits for no kernel."""
        free = c_size_t()
        total = c_size_t()
        self._call("MemGetInfo", byref(free), byref(total))
        return free.value, total.value

    def _call(self, name: str, *arguments: object) -> int:
        code: int = self._functions[name](*arguments)
        if code not in (0, NOT_READY):
            text = self._functions["GetErrorString"](code).decode(errors="replace")
            raise DeviceError(f"{self._prefix}{name}: {text} (error {code})")
        return code


@functools.cache
def runtime() -> Runtime:
    """Return the runtime that torch has loaded. This does not initialize the driver."""
    return Runtime(torch_library(), "hip" if is_rocm() else "cuda")


def has_passed(event: Any) -> bool:
    """Return ``event.query()`` for an event from ``record_event``, without holding the GIL."""
    return runtime().has_passed(event.cuda_event) if event.device.type == "cuda" else event.query()
