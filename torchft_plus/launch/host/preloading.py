"""Imports the zygote's modules without initialising the GPU driver, although many of them count the GPUs.

torch counts with NVML or amdsmi. If that fails, as on ROCm without the ``amdsmi`` package, it would ask the driver.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any

_COUNTERS = ("_device_count_amdsmi", "_device_count_nvml")
_IMPORT_TORCH = ("torchft_plus.preload", "torchft_plus.titan.preload")
_FAILED = 255


def preload(names: Sequence[str]) -> None:
    """Import the modules in order, and leave torch unchanged afterwards."""
    for name in names:
        if name in _IMPORT_TORCH:
            importlib.import_module("torch")
        cuda = sys.modules.get("torch.cuda")
        with contextlib.ExitStack() as patches:
            for counter in _COUNTERS:
                if original := getattr(cuda, counter, None):
                    setattr(cuda, counter, _with_fallback(original))
                    patches.callback(setattr, cuda, counter, original)
            importlib.import_module(name)


def _with_fallback(counter: Callable[[], int]) -> Callable[[], int]:
    return lambda: count if (count := counter()) >= 0 else _count_in_fork()


@functools.cache
def _count_in_fork() -> int:
    """Return the driver's count, or a negative number if that fails."""
    torch: Any = sys.modules["torch"]
    if (pid := os.fork()) == 0:
        try:
            os._exit(min(torch._C._cuda_getDeviceCount(), _FAILED))
        finally:
            os._exit(_FAILED)
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return -1 if status == _FAILED else status
