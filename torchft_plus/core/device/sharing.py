"""Lets several ranks use one GPU, for trials and tests. This module does not import torch.

NCCL and RCCL refuse two ranks of one host on the same GPU, and trainers take the GPU that ``LOCAL_RANK`` names. So each
rank is made to look like a host of its own with one GPU. The ranks then communicate through sockets.

``python -m torchft_plus.core.device.sharing GPUS COMMAND...`` does this for a rank that torchrun has started.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from torchft_plus.core.device.environment import slice_devices


def as_own_host(environment: Mapping[str, str], number: int, gpus: int) -> dict[str, str]:
    """Return the variables that change if a rank shares a GPU.

    Args:
        environment: The rank's variables, with torchrun's ``RANK`` and ``WORLD_SIZE``.
        number: The rank's place among all ranks on this machine, whichever group they belong to.
        gpus: How many of the visible GPUs those ranks use.

    Raises:
        ValueError: Too few GPUs are visible.
    """
    return slice_devices(environment, number % gpus, 1) | {
        "NCCL_HOSTID": f"shared-gpu-{number}",
        "NCCL_SOCKET_IFNAME": environment.get("NCCL_SOCKET_IFNAME", "lo"),
        "NCCL_IB_DISABLE": environment.get("NCCL_IB_DISABLE", "1"),
        "LOCAL_RANK": "0",
        "LOCAL_WORLD_SIZE": "1",
        "GROUP_RANK": environment["RANK"],
        "GROUP_WORLD_SIZE": environment["WORLD_SIZE"],
    }


if __name__ == "__main__":
    _changes = as_own_host(os.environ, int(os.environ["RANK"]), int(sys.argv[1]))
    os.execvpe(sys.argv[2], sys.argv[2:], os.environ | _changes)
