"""Opens a descriptor that becomes readable when a process ends (pidfd_open(2)).

A Python that was built with old kernel headers, such as conda-forge's, lacks ``os.pidfd_open``.
"""

from __future__ import annotations

import ctypes
import os

_PIDFD_OPEN = 434  # The same on x86-64, Arm, POWER and RISC-V.


def open_pidfd(pid: int) -> int:
    """Return a descriptor of the process ``pid``, which is closed on exec. Raises OSError."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (_PIDFD_OPEN, pid, 0)))
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), f"pidfd_open({pid}) failed: {os.strerror(ctypes.get_errno())}")
    return descriptor
