"""Orders our collectives against the script's own, such as FSDP's. NCCL requires one order of launches on all GPUs.

The script launches from its own thread, so a collective of ours has a fixed place only if that thread waits for its launch.
It must not wait for a peer, who may be hung, and all ranks of the group must pick the same place. Both hold once the reduction
has committed a step on the communicator: NCCL has connected it, and every rank has adopted it. Anything else is posted at the
end of the step, where the script launches nothing until the vote.
"""

from __future__ import annotations

import logging
import math
from enum import Enum, auto
from typing import Any, Literal

import torch
from torch.distributed import distributed_c10d

from torchft_plus.core.communicators.base import Communicator
from torchft_plus.core.communicators.stopwatch import wait_excluding_pauses

logger = logging.getLogger(__name__)

_LAUNCH_S = 2
"""The wait for NCCL to launch our collective before the script's next one."""

AfterBackward = Literal["auto", "always", "never"]


class _Script(Enum):
    """Whether the script has launched GPU collectives at a time when the reduction could have been running."""

    UNKNOWN = auto()
    SILENT = auto()
    LAUNCHES = auto()


class LaunchGate:
    """Decides whether one reduction may be posted while the script still computes.

    Args:
        device: where the reduction's tensors are. Only a GPU needs an order.
        after_backward: the run's ``reduce_after_backward``.
        has_stages: a helper thread launches some of the reduction's collectives, whenever earlier ones have ended.
    """

    def __init__(self, device: torch.device, after_backward: AfterBackward, has_stages: bool) -> None:
        self._device = device
        self._after_backward = after_backward
        self._has_stages = has_stages
        self._script = _Script.UNKNOWN if device.type == "cuda" else _Script.SILENT
        self._count_before: float | None = None
        self._settled: Communicator | None = None
        """The communicator of the last commit."""

    def watch(self) -> None:
        """Start to watch for collectives of the script, unless that has begun."""
        if (
            self._count_before is None
            and self._device.type == "cuda"
            and self._script is not _Script.LAUNCHES
        ):
            self._count_before = _script_launches(self._device)

    def learn(self) -> None:
        """Stop watching. If the script has launched a collective since ``watch``, expect that in all later steps."""
        before = self._count_before
        self._count_before = None
        if before is None:
            return
        self._script = _Script.SILENT if _script_launches(self._device) == before else _Script.LAUNCHES
        if self._script is _Script.LAUNCHES and self._has_stages and self._after_backward == "auto":
            logger.info(
                "compressed or sharded sums cannot be ordered against the script's own collectives, so they do not"
                " overlap with its computation (docs/gpus.md)"
            )

    def cancel(self) -> None:
        """Stop watching, because the step is over."""
        self._count_before = None

    def committed(self, communicator: Communicator | None) -> None:
        """Record that a step was committed with the results of ``communicator``."""
        self._settled = communicator

    def is_open(self, communicator: Communicator | None) -> bool:
        """Return whether the caller may post now. It must call ``await_launches`` before it returns to the script."""
        if self._script is _Script.SILENT or self._after_backward == "never":
            return True
        return self._after_backward == "auto" and self._can_order(communicator)

    def await_launches(self) -> None:
        """Wait until what was posted is launched, if the script's next collective could overtake it."""
        communicator = self._settled
        if self._script is _Script.SILENT or communicator is None or not self._can_order(communicator):
            return
        if not wait_excluding_pauses(communicator.wait_for_launches, _LAUNCH_S):
            logger.warning("NCCL has not launched a collective within %g s; continuing", _LAUNCH_S)
            self._settled = None

    def _can_order(self, communicator: Communicator | None) -> bool:
        if communicator is None or communicator is not self._settled:
            return False
        return communicator.launches_ahead and not self._has_stages


def _script_launches(device: torch.device) -> float:
    """Return how many collectives torch's NCCL groups have launched. If one does not tell, return NaN, which equals no count."""
    groups: list[Any] = list(distributed_c10d._world.pg_map)  # pyright: ignore[reportPrivateUsage]
    shared = [group for group in groups if torch.device("cuda") in group._device_types and group.size() > 1]
    try:
        backends = [group._get_backend(device) for group in shared]
        return sum(
            backend._get_sequence_number_for_group() for backend in backends if backend.name() != "gloo"
        )
    except (RuntimeError, AttributeError):
        return math.nan
