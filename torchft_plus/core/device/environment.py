"""Environment variables that select a rank's GPUs and control how its libraries fail. This module does not import torch."""

from __future__ import annotations

import ctypes
import math
import os
import runpy
import sys
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path

VISIBLE = ("HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
"""In order of precedence. HIP reads the first two as indices into the devices that the third one selects."""

TORCH_DEFAULTS = {
    # After a timeout of any group, torch's monitor dumps its records and ends the process minutes later.
    # TorchTitan's comm.trace_buf_size enables dumps again, but then only a timeout within the group triggers one.
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    # torch's monitor also kills a process whose watchdog stalls, which happens while the device waits for a dead peer.
    "TORCH_NCCL_ENABLE_MONITORING": "0",
}
WITHOUT_RAS = {"NCCL_RAS_ENABLE": "0"}
"""The monitoring thread of NCCL and RCCL can crash a healthy process when one that it declared dead returns (NCCL's issue 2406)."""
RCCL_DEFAULTS = {"RCCL_MSCCL_ENABLE": "0", "RCCL_MSCCLPP_ENABLE": "0"}
"""MSCCL kernels are not known to respond to an abort."""
WITHOUT_REVOKE = {"NCCL_NVLS_ENABLE": "0", "NCCL_CUMEM_ENABLE": "1"}
"""With these, memory that a peer frees stays mapped for the kernels that still read it (NCCL's issue 863)."""
ON_ONE_MACHINE = {"NCCL_NVLS_ENABLE": "0"}
"""A paused rank cannot stop its kernel before its peers free their buffers. Only a peer on its machine can fault it."""

_NOT_INITIALISED = 3
_WATCHDOG_MARGIN_S = 60


def watchdog_floor_s(operation_timeout_ms: int) -> int:
    """Return the shortest safe timeout for torch's own NCCL groups, given that of a collective between groups.

    If one of our kernels blocks the device, the trainer's collectives stall until our timeout stops it. torch's watchdog must
    not end the process before that. The margin covers stopping the kernel and finishing the step.
    """
    return math.ceil(operation_timeout_ms / 1000) + _WATCHDOG_MARGIN_S


def slice_devices(environment: Mapping[str, str], first: int, count: int) -> dict[str, str]:
    """Return the variables that give a process ``count`` of the GPUs visible in ``environment``, starting at ``first``.

    Entries (indices, UUIDs, MIG instances) are passed on unchanged.

    Raises:
        ValueError: Too few GPUs are visible.
    """
    name = next((name for name in VISIBLE if name in environment), None)
    if name is None:
        return {"CUDA_VISIBLE_DEVICES": ",".join(map(str, range(first, first + count)))}
    entries = [*(entry.strip() for entry in environment[name].split(",")), ""]
    shown = next(place for place, entry in enumerate(entries) if entry in ("", "-1", "NoDevFiles"))
    if shown < first + count:
        raise ValueError(
            f"{name} is {environment[name]!r}, which lists only {shown} of {first + count} GPUs needed"
        )
    own = ",".join(entries[first : first + count])
    return {variable: own for variable in (name, "CUDA_VISIBLE_DEVICES") if variable in environment}


def has_gpu_driver() -> bool:
    """Return whether this host has the device file of NVIDIA's or AMD's driver."""
    return any(map(os.path.exists, ("/dev/nvidiactl", "/dev/kfd")))


def torch_is_for_rocm() -> bool:
    """Return whether the installed torch is built for AMD's GPUs, without the seconds that its import takes."""
    if loaded := sys.modules.get("torch.version"):
        return bool(loaded.hip)
    spec = find_spec("torch")
    if spec is None or spec.origin is None:
        return False
    return bool(runpy.run_path(str(Path(spec.origin).with_name("version.py"))).get("hip"))


def driver_is_initialised() -> bool:
    """Return True if this process has initialized NVIDIA's or AMD's driver, which reads the variables above only once."""
    if any(os.path.realpath(link) == "/dev/kfd" for link in Path("/proc/self/fd").glob("*")):
        return True
    try:
        driver = ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)
    except OSError:
        return False
    return driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) != _NOT_INITIALISED
