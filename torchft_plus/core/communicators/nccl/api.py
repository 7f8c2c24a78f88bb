"""ctypes bindings for the C API of NCCL and RCCL. Every call releases the GIL. All constants come from nccl.h."""

from __future__ import annotations

import contextlib
import ctypes
import socket
import struct
from ctypes import POINTER, byref, c_char_p, c_int, c_size_t, c_uint, c_void_p
from typing import Any

import torch

from torchft_plus.core.device.runtime import is_rocm, torch_library
from torchft_plus.core.process import deadlines

SUCCESS = 0
IN_PROGRESS = 7
SHRINK_ABORT = 1
UNDEFINED = -(2**31)
DTYPES = {
    torch.int8: 0,
    torch.uint8: 1,
    torch.bool: 1,
    torch.int32: 2,
    torch.int64: 4,
    torch.float16: 6,
    torch.float32: 7,
    torch.float64: 8,
    torch.bfloat16: 9,
}
REDUCTIONS = {"SUM": 0, "PRODUCT": 1, "MAX": 2, "MIN": 3}


class UniqueId(ctypes.Structure):
    """``ncclUniqueId``. It uses ``c_ubyte`` because ctypes truncates a ``c_char`` array at its first zero."""

    _fields_ = (("internal", ctypes.c_ubyte * 128),)


class Config(ctypes.Structure):
    """The leading fields of ``ncclConfig_t``, unchanged since 2.17. The library copies ``size`` bytes over its defaults."""

    _fields_ = (
        ("size", c_size_t),
        ("magic", c_uint),
        ("version", c_uint),
        ("blocking", c_int),
        ("cgaClusterSize", c_int),
        ("minCTAs", c_int),
        ("maxCTAs", c_int),
    )

    @classmethod
    def non_blocking(cls, max_ctas: int) -> Config:
        """Return the config of a non-blocking communicator that asks for at most ``max_ctas`` thread blocks per kernel."""
        return cls(ctypes.sizeof(cls), 0xCAFEBEEF, 21700, 0, UNDEFINED, UNDEFINED, max_ctas)


_COMM = _STREAM = _MEMORY = c_void_p
_DATA = (c_size_t, c_int)
REQUIRED: dict[str, tuple[Any, ...]] = {
    "GetVersion": (POINTER(c_int),),
    "GetErrorString": (c_int,),
    "GetLastError": (_COMM,),
    "GetUniqueId": (POINTER(UniqueId),),
    "CommInitRankConfig": (POINTER(_COMM), c_int, UniqueId, c_int, POINTER(Config)),
    "CommGetAsyncError": (_COMM, POINTER(c_int)),
    "CommAbort": (_COMM,),
    "GroupStart": (),
    "GroupEnd": (),
    "AllReduce": (_MEMORY, _MEMORY, *_DATA, c_int, _COMM, _STREAM),
    "ReduceScatter": (_MEMORY, _MEMORY, *_DATA, c_int, _COMM, _STREAM),
    "Reduce": (_MEMORY, _MEMORY, *_DATA, c_int, c_int, _COMM, _STREAM),
    "AllGather": (_MEMORY, _MEMORY, *_DATA, _COMM, _STREAM),
    "Broadcast": (_MEMORY, _MEMORY, *_DATA, c_int, _COMM, _STREAM),
    "Send": (_MEMORY, *_DATA, c_int, _COMM, _STREAM),
    "Recv": (_MEMORY, *_DATA, c_int, _COMM, _STREAM),
}
OPTIONAL: dict[str, tuple[Any, ...]] = {
    "CommRevoke": (_COMM, c_int),
    "CommShrink": (_COMM, POINTER(c_int), c_int, POINTER(_COMM), POINTER(Config), c_int),
    "CommGetUniqueId": (_COMM, POINTER(UniqueId)),
    "CommGrow": (_COMM, c_int, POINTER(UniqueId), c_int, POINTER(_COMM), POINTER(Config)),
}
FEATURES = {"revoke": ("CommRevoke",), "shrink": ("CommShrink",), "grow": ("CommGetUniqueId", "CommGrow")}


class NcclError(RuntimeError):
    """An NCCL call or its communicator has failed."""


class Nccl:
    """The functions of one NCCL or RCCL library. Each is looked up by name, because vendor builds differ within a version.

    Raises:
        RuntimeError: The library lacks a required function.
    """

    def __init__(self, library: ctypes.CDLL) -> None:
        self._functions: dict[str, Any] = {}
        for name, arguments in (REQUIRED | OPTIONAL).items():
            with contextlib.suppress(AttributeError):
                function = self._functions[name] = library[f"nccl{name}"]
                function.argtypes = arguments
                function.restype = c_char_p if name in ("GetErrorString", "GetLastError") else c_int
        if missing := [name for name in REQUIRED if name not in self._functions]:
            raise RuntimeError(f"this NCCL has no nccl{missing[0]}: install 2.17 or newer, or use gloo")
        self.features = frozenset(
            name for name, needs in FEATURES.items() if self._functions.keys() >= set(needs)
        )
        """The keys of ``FEATURES`` that the library supports."""

    @classmethod
    def of_torch(cls) -> Nccl:
        """Return the library that torch has loaded, or the system's if torch links a private copy statically.

        Raises:
            OSError: No library was found.
        """
        library = torch_library()
        if not hasattr(library, "ncclGetVersion"):
            library = ctypes.CDLL("librccl.so.1" if is_rocm() else "libnccl.so.2")
        return cls(library)

    @property
    def version(self) -> tuple[int, int, int]:
        """The version, such as (2, 29, 7)."""
        code = c_int()
        self.call("GetVersion", byref(code))
        return code.value // 10000, code.value // 100 % 100, code.value % 100

    def call(self, name: str, *arguments: object) -> None:
        """Call ``nccl<name>``. Raises NcclError, unless it has succeeded or is in progress."""
        self.check(self._functions[name](*arguments), f"nccl{name}")

    def check(self, result: int, subject: str) -> None:
        """Raise NcclError for a result that is neither success nor in progress."""
        if result not in (SUCCESS, IN_PROGRESS):
            texts = (self._functions["GetErrorString"](result), self._functions["GetLastError"](None))
            raise NcclError(": ".join([subject, *(text.decode(errors="replace") for text in texts if text)]))

    def unique_id(self) -> bytes:
        """Create the id of a new communicator. This starts a library thread that waits for the ranks; see ``release_id``."""
        unique = UniqueId()
        self.call("GetUniqueId", byref(unique))
        return bytes(unique)


def release_id(unique_id: bytes) -> None:
    """Stop the library's bootstrap thread for an abandoned id. It would otherwise wait forever for the missing ranks.

    An id starts with a magic number and the address of that thread's socket. The thread exits when a client sends the number
    and disconnects (src/bootstrap.cc). If this layout changes, the only effect is a leaked thread.
    """
    (family,), (port,), (scope,) = (
        struct.unpack_from(form, unique_id, at) for form, at in (("=H", 8), (">H", 10), ("=I", 32))
    )
    if family == socket.AF_INET:
        address = (socket.inet_ntop(family, unique_id[12:16]), port)
    elif family == socket.AF_INET6:
        address = (socket.inet_ntop(family, unique_id[16:32]), port, 0, scope)
    else:
        return
    with contextlib.suppress(OSError), socket.socket(family) as connection:
        connection.settimeout(deadlines.CLOSE_S)
        connection.connect(address)
        connection.sendall(unique_id[:8] + struct.pack("=i", 1))  # 1 is ncclSocketTypeBootstrap.
