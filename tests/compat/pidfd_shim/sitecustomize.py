"""Adds the pidfd functions that the launcher of 0.2.0 needs, and that conda-forge's Python lacks."""

import ctypes
import os


def pidfd_open(pid):
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (434, pid, 0)))
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


vars(os).setdefault("pidfd_open", pidfd_open)
vars(os).setdefault("P_PIDFD", 3)
