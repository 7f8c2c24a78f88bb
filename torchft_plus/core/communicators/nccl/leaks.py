"""Decides when a process restarts to free what library calls that never return have leaked. No I/O.

The ranks cannot ask each other, and all groups may collect leaks at once. So each rule lets only a known part of a quorum
restart, and only if enough other members hold the state.
"""

from __future__ import annotations

import math
import random

from torchft_plus.core.communicators.base import CommunicatorSpec

MAX_BLOCKED_BUILDS = 4
"""A build that stays blocked in RCCL keeps its GPU buffers and spins on a core. With more of them, a group restarts."""
MAX_BLOCKED_TESTS = 16
"""The same for link tests. A healthy group collects them whenever it is tested with a suspect, so it bears more."""
MAX_HUNG_ABORTS = 4
"""A communicator whose abort hangs keeps its GPU buffers and its threads."""
_SPARE_CONTRIBUTORS = 3
"""A peer that has just died, and two groups that keep the training state."""
_TURNS = 4


def may_restart_as_oldest(spec: CommunicatorSpec) -> bool:
    """Return True for the one member that may restart for leaks that all survivors collect alike."""
    return spec.rank == 0 and spec.contributors > _SPARE_CONTRIBUTORS


def may_restart_in_turn(spec: CommunicatorSpec) -> bool:
    """Return True if this member may restart for leaks that it may have alone. Each quorum draws a quarter of its members."""
    if spec.contributors - math.ceil(spec.world_size / _TURNS) < _SPARE_CONTRIBUTORS:
        return False
    # Deaths and returns alternate, so the quorum's id itself could pass over a member for ever.
    return spec.rank % _TURNS == random.Random(spec.quorum_id).randrange(_TURNS)
